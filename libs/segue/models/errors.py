"""Errors in finding, downloading and loading a model."""

from __future__ import annotations

from segue.redaction import redact


class ModelError(Exception):
    """A model cannot be served. `problem` says why, and `remedy` tells the operator what to do."""

    def __init__(self, problem: str, remedy: str) -> None:
        problem = redact(problem)  # It may quote the URL of a model, a mirror or a proxy.
        super().__init__(f"{problem}. {remedy}")
        self.problem = problem
        self.remedy = remedy


class ModelMissingError(ModelError):
    """The name is not a built-in model, an existing path, or an accessible model on the hub or in a bucket."""


class SourceUnreachableError(ModelError):
    """The model is not cached, and cannot be downloaded from its source: the Hugging Face Hub or a bucket.

    This class itself stands for a cause that a retry would not remove, such as offline mode or a malformed proxy
    setting. A temporary cause raises the subclass `SourceOutageError`.
    """


class SourceOutageError(SourceUnreachableError):
    """The source is unreachable for a reason that may pass, so downloads retry after this error and after no other.

    The connection failed or stalled, or the source is down or limits the request rate.
    """


class UnsupportedArchitectureError(ModelError):
    """The model's architecture, or one of its features, is not supported."""


class ModelFilesError(ModelError):
    """A model file is missing, corrupt or cannot be written."""


class UnsupportedDeviceError(ModelError):
    """The requested device or dtype is not available."""


class NoTokenizerError(ModelFilesError):
    """A model has its tokenizer only in another format or as code, and the operator has given none."""

    def __init__(self, model: str) -> None:
        super().__init__(
            f"model '{model}' has no tokenizer.json",
            "Convert its tokenizer to that format (docs/models.md), and give the file with --tokenizer",
        )
