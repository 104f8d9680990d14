"""Send an open page to the dashboard's new link after `segue up` has restarted with the same state folder.

While `segue up` is down, another user can listen on its ports. That user receives the page's calls, and after a reload
runs a script that reads the link. Each start therefore has a new token and a new port. The port is new because a
connection or a service worker that was left at the old one could capture the new token.

Only the recovery port and key last, and no page is served on that port:

1. The page gets both from the API. It keeps the key in memory and never sends it, so a reload discards it.
2. The page polls the recovery port with a random `challenge`. The answer holds no secret:

       {"port": PORT, "nonce": NONCE, "proof": HMAC(key, "proof PORT NONCE CHALLENGE")}

3. If the proof is right, the page opens `http://127.0.0.1:PORT/#TOKEN`, where TOKEN is HMAC(key, "token NONCE").

static/recovery.js is the page's side.
"""

from __future__ import annotations

import hmac
import secrets
from pathlib import Path

from segue_cli.embedded.state import load_tenant_secret

_PORTS = range(20_000, 30_000)  # Above the ports of a cluster's services, and below Linux's ephemeral ones.


class Recovery:
    """The recovery port and key of a state folder, and the dashboard's token for one start."""

    def __init__(self, state: Path) -> None:
        digest = hmac.digest(bytes.fromhex(load_tenant_secret(state)), b"dashboard recovery", "sha256")
        self.key = digest[:16].hex()
        self.port = _PORTS[int.from_bytes(digest[16:]) % len(_PORTS)]
        self.url = f"http://127.0.0.1:{self.port}/"
        self._nonce = secrets.token_hex(16)
        self.token = self._sign(f"token {self._nonce}")

    def answer(self, challenge: str, page_port: int) -> dict[str, int | str]:
        """Return the answer to a poll, from which only a holder of the key can compute the link."""
        proof = self._sign(f"proof {page_port} {self._nonce} {challenge}")
        return {"port": page_port, "nonce": self._nonce, "proof": proof}

    def _sign(self, text: str) -> str:
        return hmac.digest(self.key.encode(), text.encode(), "sha256")[:16].hex()
