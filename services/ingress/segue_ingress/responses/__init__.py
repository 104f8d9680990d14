"""OpenAI's Responses API (docs/api/responses.md), as an adapter over `inference`.

This API describes a conversation as a list of items: messages, reasoning, tool calls and tool outputs.

- `routes`: the handlers. Start here.
- `request_fields`, `items` and `tools`: the request's parts and their translation.
- `chat_messages`: converts items to the messages of a chat template.
- `history`: assembles the conversation from the request and from stored responses.
- `truncation`: drops its oldest turns if it does not fit the context.
- `images`: puts references to the stored images into its items.
- `output`: turns a generation's events into stream events and the response object.
- `records`: response ids, and the stored form of a response.
- `background`: responses that are generated without a client.
"""
