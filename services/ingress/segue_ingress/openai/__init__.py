"""OpenAI's Chat Completions and Completions APIs, with vLLM's extensions.

- `routes` lists the handlers in `chat`, `completions`, `tokenize` and `models`.
- `request_fields` declares the fields that chats and completions share. Start there to add one.
- `chat_fields` declares messages and tools, and `output_formats` the ways to ask for structured output.
- `envelope` builds what surrounds the choices of a response or a stream, and `logprobs` formats log probabilities.
"""
