"""What differs between the kinds of server. `base` has the interface, and `vllm` and `sglang` implement it."""
