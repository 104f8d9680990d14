"""The catalog service records which KV cache chunks are in the object store, and which workers are running.

It keeps its records in etcd and is the only service that talks to etcd. `server.py` assembles five layers, each of
which uses only those below it:

- `api`: the gRPC servicer.
- `gc`: garbage collection, purge, repair and rebuild.
- `responses` and `bundles`: the responses of `/v1/responses` and the models' tokenizers, which are in the bucket.
- `facts`: the records in etcd and the rules for changing them.
- `etcd`: the etcd client.
"""
