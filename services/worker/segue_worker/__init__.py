"""The worker service: runs one model on one device and saves its KV cache for reuse.

- `endpoint` talks to routers and the catalog, and takes each request from offer to result.
- `kv_transfer` moves KV cache between the engine and RAM, SSD, peers and S3.
- `engines` run the model and own device memory. The two packages above use only `engines.base`.
- `models` downloads and hashes model files for the engines. `prepare` is a command that fetches a model.

`worker` connects these, and `server` runs them as a process, configured by `settings` and observed by `metrics`.
"""
