"""Convert between text and token ids. Routers and workers see only the ids.

Input: `chat_prompt` renders a conversation and has `tokenizer` encode the text that is new. The `token_cache` holds the
ids of known `segments` of text, and the model's own ids for its `answers`. `inline_reasoning` first moves thoughts
from the content of messages into their own field.

A model's files are untrusted, so `isolated_tokenizer` runs whatever interprets them in a `tokenizer_process`.

Output: `detokenizer` turns generated ids into text.
"""
