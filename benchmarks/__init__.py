"""Speed measurements. Run one with `make bench NAME=<module>`; docs/benchmarks.md has the results."""

import os

# Benchmarks start processes while gRPC channels are open. This must be set before gRPC loads; see `segue_cli`.
os.environ.setdefault("GRPC_ENABLE_FORK_SUPPORT", "0")
