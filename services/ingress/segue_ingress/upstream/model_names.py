"""Decide which model a request's name means. Ingresses with the same model list decide alike.

A model's own name comes first, then an alias that equals the name, then the longest alias of the form `PREFIX*`. An
alias that several models have belongs to the first of them in alphabetical order, preferring those with workers: the
catalog keeps listing a model that was replaced, and its aliases must pass to its successor.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from typing import NamedTuple


class AliasConflict(NamedTuple):
    """An alias of `model` that selects another model."""

    alias: str
    model: str
    selects: str


class ModelNames:
    """An index of the served names and their aliases.

    Args:
        aliases: The aliases of each served model, by its name.
        without_workers: The names of the models that have no worker now.
    """

    def __init__(self, aliases: Mapping[str, Iterable[str]], without_workers: Collection[str] = ()) -> None:
        self.conflicts: set[AliasConflict] = set()
        self._exact = {model: model for model in aliases}
        self._prefixes: dict[str, str] = {}
        for model in sorted(aliases, key=lambda model: (model in without_workers, model)):
            for alias in aliases[model]:
                index = self._prefixes if alias.endswith("*") else self._exact
                owner = index.setdefault(alias.removesuffix("*"), model)
                if owner != model:
                    self.conflicts.add(AliasConflict(alias, model, owner))
        self._prefix_lengths = sorted({len(prefix) for prefix in self._prefixes}, reverse=True)

    def resolve(self, name: str) -> str | None:
        """Return the served name that `name` means, or None."""
        if name in self._exact:
            return self._exact[name]
        prefixes = (name[:length] for length in self._prefix_lengths)
        return next((self._prefixes[prefix] for prefix in prefixes if prefix in self._prefixes), None)
