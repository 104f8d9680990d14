"""A busy fleet in one process and in logical time. **Its figures are simulated, and were never measured on a GPU.**

The routers, workers, tunnels and storage code are the real ones, with the engine and the bandwidths of `gpu_speed`.
The catalog, S3 and gRPC are in memory, there is no ingress, and Segue's own CPU time counts as zero.

    workloads     The size of a cluster, and the requests that its users send.
    logical_time  The clock, the event loop and the threads.
    process       A service's process, which can be killed.
    catalog       The catalog.
    transfers     S3 and requests to peers.
    engine        The engine, which reports its tokens in groups.
    vllm_server   A stock vLLM server, with or without offloading.
    remote        The real remote engine in front of that server.
    cluster       Starts and stops routers and workers.
    faults        Drains, crashes and rollouts.
    users         Sends the requests and times the answers.
    run           Warms a cluster up, causes the faults and calculates the figures.
    tasks         Does the same for agents whose tasks break if a step is refused.
    launcher      Starts a run in a new process.
"""
