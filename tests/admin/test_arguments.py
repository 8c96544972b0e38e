"""The one-line display of a job's arguments."""

from __future__ import annotations

from typing import Any

import pytest

from django_belay.admin import payload


@pytest.mark.parametrize(
    ("kind", "input", "expected"),
    [
        ("job", {"order_id": 7, "to": "Zoë\u202e"}, 'order_id=7, to="Zoë\\u202e"'),
        ("job", {}, ""),
        ("job", [1], "[1]"),
        ("job", {"$erased": True}, "Erased."),
        ("job", {"text": 200 * "x"}, 'text="' + 93 * "x" + "…"),
        ("job", {"args": "(1,)"}, 'args="(1,)"'),
        ("celery", {"args": "(1, 2)", "kwargs": "{}", "message": {"body": "…"}}, "(1, 2)"),
        ("celery", {"kwargs": {"full": True}, "options": {"queue": "mail"}}, "{'full': True}"),
    ],
)
def test_format_arguments(monkeypatch: pytest.MonkeyPatch, kind: str, input: Any, expected: str) -> None:
    if kind == "celery":
        bridge = pytest.importorskip("django_belay.contrib.celery.bridge").Bridge
        monkeypatch.setattr(payload, "find_extension", lambda _: object.__new__(bridge))
    assert payload.format_arguments(kind, input) == expected
