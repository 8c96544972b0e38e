"""Helpers that ``test_poison_rows.py`` shares with other test modules."""

from __future__ import annotations

from django_belay import conf
from django_belay.db import storage_for_client
from django_belay.engine.clock import SystemClock
from django_belay.engine.services import Services
from django_belay.engine.supervisor.sweeper import Sweeper
from django_belay.registry import registry


def sweeper() -> Sweeper:
    return Sweeper(
        Services(
            storage=storage_for_client().storage,
            clock=SystemClock(),
            registry=registry,
            options=conf.worker_options(),
        )
    )
