"""The worker service: runs one model on one device and saves its KV cache for reuse.

- `controller` is the state machine that admits an offer and takes it through restore, prefill and decode.
- `endpoint` talks to routers and the catalog, and carries out the state machine's decisions.
- `kv_transfer` moves KV cache between the engine and RAM, SSD, peers and S3.
- `engines` run the model and own device memory. The two packages above use only `engines.base`.
- `paging` allocates the pages of the KV cache for the engines.
- `models` downloads and hashes model files for the engines. `prepare` is a command that fetches a model.

`worker` connects these, and `server` runs them as a process, configured by `settings` and observed by `metrics`.
The main loop is in `endpoint/interpreter.py`.

The packages share three helpers. `read_cost` measures latency and bandwidth, `byte_gate` limits the bytes in flight,
and `daemon_executor` runs calls that may hang.
"""
