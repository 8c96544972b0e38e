"""Fixtures for tests that define their own jobs."""

import pytest

from django_belay.registry import registry


@pytest.fixture
def restore_registry(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(registry, "_by_kind", dict(registry._by_kind))
