"""The vLLM engine: the worker's side, which imports neither vLLM nor PyTorch, and the `host` process that runs vLLM.

`factory` starts the host and builds `engine.VllmEngine`, which implements the engine interface from these parts:

    process      Starts and stops the host.
    connection   Exchanges messages with it, and detects that it has died or hangs.
    copies       Has it copy KV cache from and to stored objects in shared memory.
    images       Fetches a job's images from the bucket.
    job          The state of one admitted request.
    ledger       Counts reserved blocks, so that vLLM never has to preempt a request.
    prefixes     Mirrors vLLM's prefix cache, for routers and checkpoints.
    timing       Learns step costs and predicts queue time.
    identity     Computes the model's fingerprint.

`serve_command` turns the flags of a pasted `vllm serve` command into worker settings.

The host imports this file in vLLM's environment, so it must import nothing.
"""
