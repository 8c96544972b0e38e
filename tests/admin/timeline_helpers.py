"""Helpers that ``test_timeline.py`` shares with other test modules."""

from __future__ import annotations

from tests.admin.detail_helpers import read


def read_timeline(browser, job_id: int, **query) -> str:
    return read(browser, job_id, **query).partition("Timeline")[2].partition("All columns")[0]
