"""Helpers that ``test_storage_calls.py`` shares with other test modules."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from django_belay.contract.job import Job
from django_belay.storage.base import Storage


class Recorder:
    """A storage that lists the calls made to it."""

    def __init__(self, storage: Storage, calls: list[str]) -> None:
        self._storage, self._calls = storage, calls

    def pinned_to(self, jobs: Iterable[Job]) -> Recorder:
        return Recorder(self._storage.pinned_to(jobs), self._calls)

    def __getattr__(self, name: str) -> Any:
        if callable(attribute := getattr(self._storage, name)):
            return lambda *args, **kwargs: self._calls.append(name) or attribute(*args, **kwargs)
        return attribute
