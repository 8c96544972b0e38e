"""Read and continue the stores that Tay 1.8.1 and 2.1.0 wrote. Each has Tay's own view of it in ``expected.json``."""

from __future__ import annotations

import json
import shutil
from collections.abc import Iterator
from contextlib import closing, contextmanager
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest

from django_belay.contract.encryption import is_encrypted
from django_belay.contract.job import Job
from django_belay.exceptions import UnsupportedFormat
from django_belay.storage.base import JobFilter
from django_belay.storage.journal.files.journal import Journal, JournalOptions, open_journal
from django_belay.storage.journal.store.memory import Profile
from django_belay.storage.journal.store.store import JournalStore
from django_belay.storage.journal.store.timestamps import floor_ms
from django_belay.testing.clock import SimClock
from tests.behaviour.operations import ack_job, claim
from tests.prerequisites import vectors

from .owners import serve

STORES = vectors("store-v2/tay-stores")
READABLE = [
    "tay-1.8.1-compacted-with-tail",
    "tay-1.8.1-every-state",
    "tay-1.8.1-purged",
    "tay-1.8.1-results-and-schedules",
    "tay-1.8.1-unusual-values",
    "tay-2.1.0-readable",
]
STATES = {"executing": "running", "completed": "succeeded", "discarded": "failed", "cancelled": "cancelled"}
ERRORS = {4: "lease_expired", 5: "timeout", 7: "interrupted"}
INTERRUPTED = 7
LAST_MS = floor_ms(datetime.max.replace(tzinfo=UTC))
#: An hour after Tay wrote the stores.
NOW = datetime(2027, 1, 9, 2, 15, tzinfo=UTC)


def copy_store(name: str, directory: Path) -> dict[str, Any]:
    """Copy a store to ``directory``, and return Tay's view of it."""
    root = shutil.copytree(STORES / name / "store", directory / "store")
    for path in (root, *root.rglob("*")):
        path.chmod(0o700 if path.is_dir() else 0o600)
    return json.loads((STORES / name / "expected.json").read_bytes())


def open_files(directory: Path) -> Journal:
    options = JournalOptions(durability="write", validated_filesystem=True, writer="inline")
    return open_journal(str(directory / "store"), options)


@contextmanager
def open_store(directory: Path, profile: Profile = "strict") -> Iterator[JournalStore]:
    with closing(JournalStore(open_files(directory), now=NOW, profile=profile)) as store:
        yield store


def read_files(directory: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in (directory / "store").rglob("*") if path.is_file()}


def to_ms(value: datetime | None) -> int | None:
    return None if value is None else floor_ms(value)


def describe(job: Job) -> dict[str, Any]:
    return {
        "kind": job.kind,
        "queue": job.queue,
        "state": job.state,
        "input": json.dumps(job.input, sort_keys=True),  # This tells 1 from 1.0, and 0.0 from -0.0.
        "result": None if job.result is None else json.loads(job.result),
        "attempt": job.attempt,
        "max_attempts": job.max_attempts,
        "errors": [entry["error"] for entry in job.errors if "error" in entry],
        "inserted_at": to_ms(job.inserted_at),
        "started_at": to_ms(job.started_at),
        "due_at": to_ms(job.ready_at) if job.state == "ready" else None,
        "succeeded_at": to_ms(job.finished_at) if job.state == "succeeded" else None,
    }


def translate(job: dict[str, Any]) -> dict[str, Any]:
    """Return what ``describe()`` gives for one of Tay's jobs, with the differences that conformance.md lists."""
    state, codes = STATES.get(job["state"], "ready"), [error["code"] for error in job["errors"]]
    is_interrupted = state == "ready" and codes == [INTERRUPTED]
    return {
        "kind": job["worker_key"],
        "queue": job["queue"],
        "state": state,
        "input": json.dumps(job["args"], sort_keys=True),
        "result": job.get("result"),
        "attempt": job["attempt"] - is_interrupted,
        "max_attempts": job["max_attempts"],
        "errors": [] if state == "cancelled" else [ERRORS.get(code, "failure") for code in codes],
        "inserted_at": job["inserted_at"],
        "started_at": job["attempted_at"],
        "due_at": None if job["eligible_at"] is None else min(job["eligible_at"], LAST_MS),
        "succeeded_at": job["completed_at"],
    }


@pytest.mark.parametrize("name", READABLE)
def test_jobs_and_schedules_match_tays_view(tmp_path: Path, name: str) -> None:
    expected, files = copy_store(name, tmp_path), read_files(tmp_path)
    with open_files(tmp_path) as journal:
        stored = {key.hex(): journal.state.find_job(key) for key in journal.state.jobs}
        schedules = {
            name: (one.revision, one.next_at, one.last_at, one.cancelled_at)
            for name, one in journal.state.schedules.items()
        }
    # The records themselves have none of the differences.
    assert {key: (job.state, job.attempt, job.eligible_at, job.revision) for key, job in stored.items()} == {
        job["id"]: (job["state"], job["attempt"], job["eligible_at"], job["revision"])
        for job in expected["jobs"]
    }
    assert schedules == {
        one["id"]: (one["revision"], one["next_at"], one["last_at"], one["cancelled_at"])
        for one in expected["schedules"]
    }
    with open_store(tmp_path) as store:
        found = [describe(job) for job in store.list_jobs(JobFilter(), limit=999)]
    assert sorted(found, key=repr) == sorted(map(translate, expected["jobs"]), key=repr)
    assert read_files(tmp_path) == files


@pytest.mark.parametrize("name", READABLE)
def test_strict_profile_finishes_the_due_jobs_with_standard_records(tmp_path: Path, name: str) -> None:
    jobs, clock = copy_store(name, tmp_path)["jobs"], SimClock(NOW)
    due = [job for job in jobs if job["eligible_at"] is not None and job["eligible_at"] < floor_ms(NOW)]
    with open_store(tmp_path) as store:
        for queue in ("default", "idle"):
            while claimed := claim(store, clock, queue=queue):
                for job in claimed:
                    ack_job(store, clock, job)
    with open_files(tmp_path) as journal:
        assert journal.recovered.extension_records == 0
        for job in jobs:
            stored = journal.state.find_job(bytes.fromhex(job["id"]))
            is_due = job in due
            # An interrupted attempt is repeated under its number.
            attempt = translate(job)["attempt"] + 1 if is_due else job["attempt"]
            assert (stored.state, stored.attempt) == ("completed" if is_due else job["state"], attempt)
            assert stored.eligible_at == (None if is_due else job["eligible_at"])


def test_only_an_input_that_looks_like_ours_is_taken_for_encrypted(tmp_path: Path) -> None:
    copy_store("tay-1.8.1-unusual-values", tmp_path)
    with open_store(tmp_path) as store:
        inputs = [job.input for job in store.list_jobs(JobFilter(), limit=999)]
    assert list(filter(is_encrypted, inputs)) == [{"$enc": "x"}]
    assert {"value": {"$enc": "x"}} in inputs


@pytest.mark.parametrize("name", ["tay-2.1.0-refused-completion", "tay-2.1.0-refused-index"])
def test_newer_store_is_refused_and_left_unchanged(tmp_path: Path, name: str) -> None:
    copy_store(name, tmp_path)
    files = read_files(tmp_path)
    with (
        pytest.raises(UnsupportedFormat, match="reads Store-v2 up to Tay 1"),
        serve(tmp_path, SimClock(NOW)),
    ):
        pass
    assert read_files(tmp_path) == files
