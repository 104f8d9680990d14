"""Facts are the records that the catalog keeps in etcd. This package reads them and enforces the rules for writes.

- Workers: `workers` (epochs and leases), `models` and `endpoints` (the live endpoint map).
- Workers' caches: `cleanup` (the purges that workers must apply, and their progress).
- Privacy: `retention` (how long each tenant's chunks may be kept).
- Routing history: `decisions` and `decision_index`.
- Storage quotas: `tenant_bytes`.
- Background responses: `leaseholders` (which ingress runs each).

All of them use `schema` for keys and encodings, `validation` for request fields and `retry` for retried writes.
Any public method can raise `InvalidRequestError` or `EtcdError`, and a write can raise `ContendedError`.
"""
