"""The `segue` command line."""

import os

# Children are started while gRPC channels are open, and gRPC's fork handlers may crash them between fork and exec.
# Nothing here forks without exec. Read when gRPC is first used, so it stands before anything that imports it.
os.environ.setdefault("GRPC_ENABLE_FORK_SUPPORT", "0")
