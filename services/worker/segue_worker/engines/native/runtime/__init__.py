"""The native engine's step loop.

`loop` runs forward passes on its own thread, and `lanes` holds the state of each running job. `sampling` chooses tokens
with random numbers from `noise`, and `logprobs` scores them. `health` checks the device after a job has failed, and
`errors` defines the exceptions of all these modules.
"""
