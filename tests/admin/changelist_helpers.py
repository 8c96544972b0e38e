"""Helpers that ``test_changelist.py`` shares with other test modules."""

from __future__ import annotations

import re
from datetime import UTC, datetime, timedelta
from typing import Any

from django_belay.contract.job import NewJob
from tests.integration.manual_worker import storage


def ids(page: str) -> list[int]:
    """Return the job IDs on a page, in order."""
    return [int(job_id) for job_id in re.findall(r"/job/(\d+)/change/", page)]


def insert(*rows: dict[str, Any], ago: timedelta = timedelta()) -> list[int]:
    """Insert jobs directly into storage and return their IDs."""
    now = datetime.now(UTC) - ago
    new_jobs = [NewJob(**{"kind": "shop.send", "queue": "mail", "input": {}, **row}) for row in rows]
    return [inserted.job_id for inserted in storage().insert_jobs(new_jobs, now=now)]
