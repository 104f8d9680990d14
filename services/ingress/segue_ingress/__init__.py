"""The ingress service: Segue's OpenAI-compatible HTTP API.

The ingress turns text into token ids, submits them to a router and streams the generated tokens back as text.
A chat takes this path, of which `openai.chat.create_chat_completion` is the outline:

    http.endpoint.Endpoint                 gives the request an id, a span and a log line, and calls the handler
      ApiContext.authenticate_and_read     checks the API key and the tenant's limits, and reads and validates the body
      ChatBody.to_request                  translates it to an `InferenceRequest`
      inference.generation.prepare         tokenizes the prompt, and builds the request for the routers
      Generation.run                       for each choice:
        RouterClient.generate                submits the request, with failover, and for each batch of tokens:
          ChoiceOutput.feed                    turns the tokens into text and tool calls
          openai.envelope.ChunkStream          writes those to the client as events

The packages:

- `app` routes each URL to an API adapter: `openai`, `responses` or `anthropic`. Adapters only translate.
- `inference` runs the requests of all adapters. It uses the packages below.
- `http` serves connections, reads request bodies and writes responses.
- `images` checks images and uploads them.
- `tenants` checks API keys and rate limits.
- `limits`, `sharing` and `child_process` bound the memory and time of requests, and divide them among tenants.
- `upstream` holds the clients of the routers and the catalog.
- `templates` renders a conversation as text, and `tokenizing` converts between text and token ids.
- `grammars` builds the grammar of an answer, and `parsing` finds its reasoning and tool calls.
- `conversation` has the values that these four share.

`server` starts and stops all of these. The other top-level modules are shared by the packages.
"""
