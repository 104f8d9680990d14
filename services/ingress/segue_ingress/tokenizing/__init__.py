"""Convert between text and token ids. Routers and workers see only the ids.

Prompts, starting at `chat_prompt`:

- `chat_prompt` renders a conversation and returns its ids. `inline_reasoning` tidies the messages first.
- `segments` splits the rendered text at special tokens, so that `tokenizer` encodes only the text that is new.
- `pieces` encodes a long text part by part.
- `answers` lets a prompt repeat the ids that the model generated for an earlier reply.
- `token_cache` holds the ids of segments and answers.

While a tokenizer loads, `split_tokens` finds the tokens for `segments`, and `stop_probes` examines the chat template
for `answers`. `reasoning_probe` examines it for thinking budgets.

A model's files are untrusted, so its tokenizer and chat template run in child processes. `tokenizer_process` is their
code, and `isolated_tokenizer` is the ingress's client for them.

Output: `detokenizer` turns generated ids into text.
"""
