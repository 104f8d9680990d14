"""The native engine's step loop.

`loop` runs forward passes on its own thread, for the jobs in its `lanes` (batch slots). `sampling` chooses tokens with
random numbers from `noise`, and `logprobs` scores them. `health` checks the device after a job has failed, and
`errors` defines the exceptions of all these modules.
"""
