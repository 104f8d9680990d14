"""The vLLM engine, which runs a worker's model in vLLM. Three kinds of process take part:

    worker   Runs this package. It imports neither vLLM nor PyTorch.
    host     The worker's child. It runs vLLM's engine core and scheduler, in vLLM's own environment. See `host`.
    ranks    One for each GPU, started by vLLM, which calls them workers. A single rank may run inside the host.

`factory` starts the host and builds `engine.VllmEngine`, which implements the engine interface from these parts:

    process      Starts and stops the host.
    connection   Exchanges messages with the host, and detects that it has died or hangs.
    copies       Asks the host to copy KV cache from and to stored objects in shared memory.
    job          The state of one admitted request.
    ledger       Counts reserved blocks, so that vLLM never has to preempt a request.
    prefixes     Mirrors vLLM's prefix cache, for routers and checkpoints.
    timing       Learns step costs and predicts queue time.
    identity     Computes the model's fingerprint.

`shell_words` and `command_line` split a pasted `vllm serve` command into words and flags, and `serve_command` turns the
flags into worker settings. `server_flags` lists the flags that are ignored or refused.

The host imports this file in vLLM's environment, so it must import nothing.
"""
