"""Errors of the native engine's step loop."""


class JobRejectedError(ValueError):
    """This step loop cannot take a job, for example because it is full or closed. Other jobs are not affected."""


class NotFiniteError(ArithmeticError):
    """No token can be sampled, because the logits contain NaN or every token is masked."""


class DeviceFailedError(RuntimeError):
    """The device cannot run even a test prompt. The step loop stops and the worker exits."""
