"""The vLLM engine. `host` runs in vLLM's environment and imports this file, so it must import nothing."""
