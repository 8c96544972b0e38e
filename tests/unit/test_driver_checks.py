"""Checks of the PostgreSQL driver. ``tests/projects/test_psycopg2.py`` repeats them with the real psycopg2."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Any

import pytest
from django.db import ConnectionHandler
from psycopg import IsolationLevel

from django_belay.checks import _drivers
from tests.unit.checks_helpers import check_settings


@pytest.fixture
def psycopg2(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "psycopg2.py").touch()
    monkeypatch.syspath_prepend(tmp_path)


def check_level(monkeypatch: pytest.MonkeyPatch, level: Any, engine: str = "postgresql") -> Any:
    other = {"ENGINE": f"django.db.backends.{engine}", "OPTIONS": {"isolation_level": level}}
    monkeypatch.setattr(_drivers, "connections", ConnectionHandler({"default": {}, "other": other}))
    return check_settings().get("belay.E047")


@pytest.mark.usefixtures("psycopg2")
@pytest.mark.parametrize(
    ("level", "name"), [(2, "REPEATABLE_READ"), (3, "SERIALIZABLE"), (4, "READ_UNCOMMITTED")]
)
def test_level_of_psycopg2_is_reported(monkeypatch: pytest.MonkeyPatch, level: int, name: str) -> None:
    message = check_level(monkeypatch, level)
    assert message.is_serious()
    assert message.msg.startswith('DATABASES["other"]')
    assert message.msg.endswith(f"it means {IsolationLevel(level).name}.")
    assert f"use psycopg.IsolationLevel.{name}." in message.hint


@pytest.mark.usefixtures("psycopg2")
def test_level_that_keeps_its_meaning_is_not_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    for level in (None, 1, *IsolationLevel):
        assert check_level(monkeypatch, level) is None
    assert check_level(monkeypatch, 3, "sqlite3") is None


def test_number_is_not_reported_without_psycopg2(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "psycopg2", None)
    assert check_level(monkeypatch, 3) is None


def test_psycopg_that_cannot_load_is_a_warning(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    postgres = {"BACKEND": "django_belay.storage.postgres", "OPTIONS": {"listen_dsn": "dbname=shop"}}
    assert "belay.W048" not in check_settings(STORAGE=postgres)
    monkeypatch.setitem(sys.modules, "psycopg", None)
    message = check_settings(STORAGE=postgres)["belay.W048"]
    assert not message.is_serious()
    assert "psycopg[binary]" in str(message.hint)
    journal = {"BACKEND": "django_belay.storage.journal", "OPTIONS": {"directory": str(tmp_path)}}
    assert "belay.W048" not in check_settings(STORAGE=journal)
