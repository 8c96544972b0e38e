"""Detect an Elixir application that shares the database, in order to warn about shared queues.

Elixir nodes write no heartbeats, so the evidence is an unregistered kind that is named like an Elixir module.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, cast

from django_belay import conf
from django_belay.db import storage_for_client
from django_belay.registry import registry

if TYPE_CHECKING:
    from django_belay.storage.postgres.store import PostgresStore

_MODULE_NAME = re.compile(r"[A-Z]\w*(\.[A-Z]\w*)+", re.ASCII)


def find_elixir_queues() -> frozenset[str]:
    """Return the queues that contain Elixir jobs, including finished ones."""
    if conf.get().backend != conf.POSTGRES:
        return frozenset()
    storage = cast("PostgresStore", storage_for_client().storage)
    return frozenset(
        queue
        for queue, kind in storage.list_queue_kinds()
        if kind not in registry and _MODULE_NAME.fullmatch(kind)
    )


def get_override_warning(queue: str) -> str | None:
    """Return the warning for storing a queue's options, or ``None`` if there are no Elixir jobs."""
    if not find_elixir_queues():
        return None
    return (
        f"This database contains Elixir jobs. An override makes every Elixir node, and every worker started "
        f"without --queue, serve queue {queue!r}. Elixir nodes fail the Python jobs that they claim. For a "
        'Python queue, set the limits in BELAY["QUEUES"] and remove the override with belay_queue delete.'
    )
