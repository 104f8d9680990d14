"""API keys, the tenants that own them, and the tenants' rate limits (docs/api/tenants.md).

- `keys_file` parses the file that `segue keys` writes, and `plaintext_keys` decides which keys need no digest there.
- `quota` counts one tenant's requests and tokens against its limits. Each per-minute limit is a
  `token_bucket`, and `grants` bounds how far running answers can overdraw one.
- `registry` authenticates requests and reloads the file when it changes.
"""

from segue_ingress.tenants.registry import Tenant, Tenants

__all__ = ["Tenant", "Tenants"]
