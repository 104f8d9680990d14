"""Generate the Kubernetes Secrets that the chart needs.

`definitions` lists the Secrets and builds them from `certificates` and `api_keys`. `segue secrets` uses it outside the
cluster. The chart's Job runs `python -m segue.secrets`, in which `reconcile` creates the missing Secrets through the
`api_server` client.
"""

from segue.secrets.definitions import SECRET_NAMES

__all__ = ["SECRET_NAMES"]
