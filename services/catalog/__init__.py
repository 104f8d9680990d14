"""The catalog service records which KV cache chunks exist, where they are stored and which workers are running.

It keeps all state in etcd and is the only service that talks to etcd. `server.py` assembles four layers, each of
which uses only those below it:

- `api`: the gRPC servicer.
- `gc`: garbage collection, purge, repair and rebuild.
- `facts`: the records in etcd and the rules for changing them.
- `etcd`: the etcd client.
"""
