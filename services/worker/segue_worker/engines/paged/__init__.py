"""Code shared by the engines that keep their KV cache in a `segue_worker.paging` page pool (native and echo).

`engine.PagedEngine` implements the engine interface on the pool and hands each `job.Job` to its subclass's step loop.
`scheduler` chooses each step's batch, `coalescing` delays jobs whose prefix another job is already computing, and
`reload_cost` estimates what evicting a prefix would cost. Nothing here imports PyTorch.
"""
