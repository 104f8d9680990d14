"""The `segue` command line.

`__main__` declares the commands. `up`, `chat`, `demo`, `top`, `dashboard`, `keys`, `cache` and `decisions` each
implement one. `embedded` runs a local cluster and `discovery` finds it. `connection` and `output` are shared by the
commands that call a service, and `overview` gathers the state that `top` and `dashboard` show. `exactness` and
`reference` compare generated tokens with transformers. `secrets` creates the Kubernetes Secrets.
"""

import os

# Child processes start while gRPC channels are open, and gRPC's fork handlers can crash them between fork and exec.
# Segue never forks without exec, so the handlers are not needed. This must be set before gRPC is imported.
os.environ.setdefault("GRPC_ENABLE_FORK_SUPPORT", "0")
