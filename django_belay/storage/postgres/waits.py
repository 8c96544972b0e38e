"""Read the details of a job's wait from its step history."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping
from datetime import datetime

from django_belay.contract.wait_record import latest_newer_than
from django_belay.storage.postgres.session import Run


def read_wait_thresholds(run: Run, waits: Mapping[int, str]) -> dict[int, datetime]:
    """Return the timestamp that a signal must exceed, for each job that waits for a newer payload.

    Args:
        waits: The awaited signal name, by job ID.
    """
    if not waits:
        return {}
    steps: defaultdict[int, list[tuple[str, bytes | None]]] = defaultdict(list)
    for job_id, name, value in run("find_wait_records", {"ids": list(waits)}):
        steps[job_id].append((name, value))
    thresholds = {job_id: latest_newer_than(waits[job_id], job_steps) for job_id, job_steps in steps.items()}
    return {job_id: timestamp for job_id, timestamp in thresholds.items() if timestamp is not None}
