"""The process that runs vLLM for a worker, under vLLM's own interpreter and without the worker's dependencies.

It runs vLLM's engine core directly. The worker does the job of vLLM's front end (`AsyncLLM`), which would add a process
and hide the scheduler's steps. With tensor parallelism, vLLM starts one more process for each rank.

- `protocol`: the messages to and from the worker, which imports no other module here. Start with this one.
- `process`: start-up, and the guardian that ends every vLLM process together with the worker.
- `arguments` and `model`: the engine arguments and the models that Segue refuses.
- `server`: the threads that run steps and commands.
- `pages`: pins, copies and residency in vLLM's prefix cache.
- `sampling` and `masks`: translation of requests and outputs, including resumed streams, and grammar masks.
- `connector`, `rank` and `links`: each rank's copies between its KV cache and the shared memory.
- `internals`: every use of vLLM's internals.
"""
