"""The remote engine: a worker in front of a stock vLLM or SGLang server, which it reaches through `/v1/completions`.

The server owns the model, the scheduler and the KV cache, so this engine stores nothing and admits by count
(docs/remote.md).

- `factory` finds the model on the server and builds the engine.
- `probes` tests the server's capabilities at startup.
- `engine` runs the jobs.
- `health` tells a crashed server from a lost or busy one, and stops the worker if the server is down.
- `model_list` notices when the server no longer has a model or an adapter.
- `ranks` chooses the data-parallel rank for each job.
- `answer` generates one job's tokens. Resuming a grammar or a penalty can take several HTTP requests.
- `call_batches` takes the checks of tokens to the grammar threads.
- `client` sends the HTTP requests, on a `connection`.
- `images` sends the prompts that have images, through another API of vLLM.
- `kinds` has what differs between vLLM and SGLang.
- `completions`, `lark` and `penalties` translate requests, events, grammars and penalties. They do no I/O.
- `prefixes` remembers which prefixes the server has probably cached, for routing.
"""
