"""Conversion between text and token ids. Routers and workers see only the ids.

Input: `model_files` reads a model's folder for `tokenizer` and `chat_template`. `chat_prompt` combines them with
`token_cache`, which keeps a conversation's ids stable from turn to turn.

Output: `output` passes generated ids through `detokenizer` and `stop_strings`.
"""
