"""Helpers that ``test_debounce.py`` shares with other test modules."""

import pytest

from tests.behaviour.postgres.bookmarks_helpers import Worker


@pytest.fixture
def worker(request, behaviour_params, clock, empty_tables):
    """An application's connection prepares no statements, and PostgreSQL may scan the table for it."""
    worker = Worker(behaviour_params, clock, prepare=getattr(request, "param", "worker") == "worker")
    yield worker
    worker.store.close()
