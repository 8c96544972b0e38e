"""Helpers that ``test_db.py`` shares with other test modules."""

from __future__ import annotations

from typing import Any


class ReplicaRouter:
    """A router that sends reads to a database that does not exist."""

    def db_for_read(self, model: type[Any], **hints: Any) -> str:
        return "replica"
