"""Make the soak test's journal owners compact far more often than usual."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from django.apps import AppConfig


class FrequentCompaction(AppConfig):
    """Lowers the thresholds of automatic compaction, which have no settings."""

    name = "soak.worker"

    def ready(self) -> None:
        from django_belay.db import journal_connection
        from django_belay.storage.journal.rpc.maintenance import Policy

        policy = Policy(check_every_s=1, min_interval_s=3, min_bytes=2**18, growth=0.5, share=0.5)
        get_options = journal_connection.owner_options

        def with_policy(*args: Any, **kwargs: Any) -> Any:
            return replace(get_options(*args, **kwargs), policy=policy)

        journal_connection.owner_options = with_policy
