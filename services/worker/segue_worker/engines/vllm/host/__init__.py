"""The host: the child process that runs vLLM for a worker, under vLLM's interpreter and without the worker's packages.

It runs vLLM's engine core directly. The worker takes the place of vLLM's front end (`AsyncLLM`), which would add a
process and hide the scheduler's steps.

    module        runs in          purpose
    protocol      worker, host     The messages between the two. Start with this module.
    process       host             `main`, and the cleanup process that ends all vLLM processes with the worker.
    startup       host             Builds vLLM's config and loads the model.
    arguments     host             The engine arguments that Segue sets or refuses.
    numa          host             Binds the host to its GPUs' NUMA nodes.
    server        host             The main loop, and the threads for commands and copies.
    pages         host             Pins and copies in vLLM's prefix cache.
    retention     worker, host     Which sliding windows and recurrent states stay cached.
    block_usage   worker, host     How many blocks a job can occupy.
    sampling      host             Translates requests and outputs.
    masks         host             Grammar masks.
    images        host             Decodes and preprocesses images.
    model         host, ranks      Whether and how a model's KV cache can be stored.
    connector     host, ranks      The KV connector, and the sockets between the host and the ranks.
    rank          ranks            Finds the bytes of each block, and copies them.
    selftest      ranks            Checks at startup that a copy moves exactly a page's bytes.
    step_barrier  ranks            Makes copies wait for the end of their steps on the GPU.
    device_copy   ranks            Moves bytes between the device and RAM.
    ram_tier      all three        Maps the worker's RAM tier, and allocates it early.
    internals     host, ranks      Every use of vLLM's internals.
"""
