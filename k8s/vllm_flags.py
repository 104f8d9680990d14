"""Build the table by which the chart treats a pasted `vllm serve` command as the vLLM engine's worker does."""

from collections.abc import Mapping

from segue_worker.engines.vllm.serve_command import CALL_FORMATS
from segue_worker.engines.vllm.server_flags import REFUSED

_ONE_SERVER = "the chart runs a whole server in each pod, so start servers on several nodes yourself (docs/remote.md)"


def vllm_flags() -> dict[str, Mapping[str, str]]:
    """Return Segue's call format for each of vLLM's parsers, and the remedy for each flag that a sidecar refuses."""
    refused = {name: remedy for name, remedy in REFUSED.items() if name != "--lora-modules"}
    refused |= dict.fromkeys(("--headless", "--headless-client-handshake-address"), _ONE_SERVER)
    refused["--api-key"] = "the server listens only on loopback, and clients get their keys from `segue keys create`"
    refused["--hf-token"] = "put the token into the Secret segue-hub"
    refused["--config"] = "the chart cannot read that file, so write its keys as flags"
    return {"callFormats": CALL_FORMATS, "refused": refused}
