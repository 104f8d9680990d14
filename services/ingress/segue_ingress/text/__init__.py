"""Conversion between text and token ids. Routers and workers see only the ids.

Input: `model_files` parses a model's bundle for `tokenizer`. `chat_prompt` turns `messages` into ids. It gets the text
from `chat_template`, whose steps are `template_input`, `template_fallbacks` and `jinja`. `control_tokens` keeps a
client's text from forging the template's tokens. The `token_cache` holds the ids of known `stretches` of text, and the
model's own ids for its `answers`. `images` carries images through all of these. `inline_reasoning` first moves
thoughts from the content of messages into their own field.

The files are untrusted, so `isolated_tokenizer` runs whatever interprets them in a `tokenizer_process`.

Output: `detokenizer` turns generated ids into text, and `stop_strings` ends it.
"""
