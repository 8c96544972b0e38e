"""Which jobs hold a copy of another job's data: its ``on_failure`` jobs, its cleanup jobs and its forks."""

import re
from typing import Final

from django_belay.contract.job import Job
from django_belay.records.replacement import find_original_id
from django_belay.records.reserved import CLEANUP, ON_FAILURE_KEY

#: These unique keys continue with the ID of the job that was copied, and a colon.
KEY_PREFIXES: Final = (CLEANUP, ON_FAILURE_KEY)
_KEY: Final = re.compile(rf"(?:{'|'.join(map(re.escape, KEY_PREFIXES))})([0-9]{{1,18}}):")


def read_source_id(unique_key: str | None) -> int | None:
    """Return the ID of the job that the key of an ``on_failure`` job or a cleanup job names."""
    match = _KEY.match(unique_key or "")
    return int(match[1]) if match else None


def read_failed_id(unique_key: str) -> int | None:
    """Return the ID of the job that the key of an ``on_failure`` job names."""
    return read_source_id(unique_key) if unique_key.startswith(ON_FAILURE_KEY) else None


def find_source_id(job: Job) -> int | None:
    """Return the ID of the job whose data a job was given."""
    return read_source_id(job.unique_key) or find_original_id(job.meta)


def is_handler(job: Job) -> bool:
    return (job.unique_key or "").startswith(ON_FAILURE_KEY)
