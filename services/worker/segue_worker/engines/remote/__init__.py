"""The remote engine: a worker in front of a stock `vllm serve`, which it reaches through `/v1/completions`.

The server owns the model, the scheduler and the KV cache, so this engine stores nothing and admits by count
(docs/remote.md).

- `factory` finds the model on the server and builds the engine.
- `probes` tests at startup what the server can do.
- `engine` runs each job as one streamed request, and watches the server's health.
- `client` speaks HTTP.
- `completions` and `lark` translate requests, answers and grammars. They do no I/O.
- `prefixes` remembers which prefixes the server has probably cached, for routing.
"""
