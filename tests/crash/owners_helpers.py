"""Helpers that ``test_owners.py`` shares with other test modules."""

from __future__ import annotations

from datetime import UTC, datetime
from pathlib import Path

from django_belay.contract.job import NewJob
from django_belay.storage.base import JobFilter
from django_belay.storage.journal.rpc.client import RemoteStore


def add(store: RemoteStore, count: int = 1) -> list[int]:
    jobs = [NewJob(kind="k") for _ in range(count)]
    return [result.job_id for result in store.insert_jobs(jobs, now=datetime.now(UTC))]


def ids(store: RemoteStore) -> list[int]:
    return sorted(job.id for job in store.list_jobs(JobFilter(), limit=10**6))


def find_writer_pid(pid: int) -> int:
    for path in Path("/proc").glob("[0-9]*/stat"):
        try:
            fields = path.read_text().rpartition(")")[2].split()
            cmdline = (path.parent / "cmdline").read_bytes()
        except OSError:
            continue
        if int(fields[1]) == pid and b"writer_process.py" in cmdline:
            return int(path.parent.name)
    raise AssertionError(f"Process {pid} has no writer process.")
