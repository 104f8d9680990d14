"""The catalog service records which KV cache chunks are in the object store, and which workers are running.

It keeps its records in etcd and is the only service that talks to etcd. `server.py` assembles five layers, each of
which uses only those below it:

- `api`: the gRPC servicer.
- `gc`: eviction, garbage collection, purge, repair and rebuild.
- `chunks`, `responses`, `images` and `bundles`: KV cache, the responses of `/v1/responses`, the images of prompts
  and the models' tokenizers.
- `facts`: the other records in etcd and the rules for changing them.
- `etcd`: the etcd client.
"""
