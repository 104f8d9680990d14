"""Conversion between text and token ids. Routers and workers see only the ids.

Input: `model_files` reads a model's folder for `tokenizer`. `chat_prompt` turns `messages` into ids, which
`token_cache` keeps stable from turn to turn. It gets the text from `chat_template`, whose steps are `template_input`,
`template_fallbacks` and `jinja`. `control_tokens` keeps a client's text from forging the template's tokens.

Output: `output` passes generated ids through `detokenizer` and `stop_strings`.
"""
