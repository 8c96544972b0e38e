"""Test that rejected or interrupted changes leave the journal consistent in memory and on disk."""

from __future__ import annotations

import os
from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import pytest

from django_belay.exceptions import JournalError, JournalFull
from django_belay.storage.journal.files.journal import Journal, JournalOptions, open_journal
from django_belay.storage.journal.files.tail import PendingWrite
from django_belay.storage.journal.format.event_v1 import Finished, Inserted, Started
from django_belay.storage.journal.format.event_v2 import ResultRecorded
from django_belay.storage.journal.format.extension import Frame, Operation, Row, encode_body
from django_belay.storage.journal.format.payloads import encode_payload
from django_belay.storage.journal.state.store_state import StoreState

from .helpers import catch_code
from .history import definition

OPTIONS = JournalOptions(durability="write", writer="inline", rotation_target_bytes=4096, reserve_bytes=0)
FIRST, SECOND = (1).to_bytes(16), (2).to_bytes(16)
BEGIN, COMMIT, ABORT = (Frame(mark=mark, operation="f") for mark in ("begin", "commit", "abort"))


def open_store(path: str) -> Journal:
    return open_journal(path, OPTIONS)


def insertion(number: int, order: int) -> Inserted:
    return Inserted(
        job_id=number.to_bytes(16), at=5, definition=definition(), eligible_at=5, availability_order=order
    )


def operation(jobs: dict[bytes, Any]) -> Operation:
    effects = {"jobs": {job_id.hex(): effect for job_id, effect in jobs.items()}, "tables": {}}
    return Operation(at=1, client="c", effects=encode_body(effects), op="ack", request=1)


def get_rows(state: StoreState) -> dict[bytes, Any]:
    return {job_id: state.find_row(job_id) for job_id in state.extended}


def test_rejected_commit_leaves_frame_open(root: str) -> None:
    with open_store(root) as journal:
        journal.append([BEGIN])
        journal.append([insertion(1, 7)])
        with pytest.raises(JournalError) as caught:
            journal.append([COMMIT])
        assert caught.value.refusal == "availability_order_conflict"
        assert journal.state.open_frame == "f"
        journal.append([ABORT])
        journal.append([insertion(2, 1)])
        assert list(journal.state.jobs) == [SECOND]
    with open_store(root) as journal:
        assert list(journal.state.jobs) == [SECOND]


def test_rejected_commit_is_validated_again_on_retry(root: str) -> None:
    with open_store(root) as journal:
        journal.append([BEGIN, insertion(2, 2)])
        with pytest.raises(JournalError):
            journal.append([COMMIT])
        with pytest.raises(JournalError) as caught:
            journal.append([COMMIT])
        assert caught.value.refusal == "availability_order_conflict"
        assert journal.state.jobs == {}


def test_read_error_during_operation_changes_nothing(root: str) -> None:
    with open_store(root) as journal:
        ready, done = {"state": "ready"}, {"state": "succeeded"}
        journal.append(
            [operation({job: {"revision": 1, "set": row}}) for job, row in ((FIRST, ready), (SECOND, done))]
        )
        journal.append([operation({b"Z" * 16: {"revision": 1, "set": done}})])  # The newest is cached.
        before = get_rows(journal.state)
        change = operation({job: {"revision": 2, "set": {"note": 1}} for job in (FIRST, SECOND)})
        journal.state.projection._connection.close()
        assert catch_code(journal.append, [change]) == "projection_failed"
        assert catch_code(journal.append, [operation({FIRST: {"revision": 3, "set": {}}})]) == "poisoned"
    with open_store(root) as journal:
        assert get_rows(journal.state) == before


def test_rejected_promotion_keeps_core_job(root: str) -> None:
    with open_store(root) as journal:
        journal.append([insertion(1, 1)])
        job = journal.state.jobs[FIRST]
        row = Row(job_id=FIRST, row=encode_body({"revision": 1, "state": "ready"}))
        with pytest.raises(JournalError):
            journal.append([row, row])
        assert (journal.state.jobs, journal.state.extended) == ({FIRST: job}, {})
        journal.append(
            [
                Started(job_id=FIRST, expected_revision=1, at=6, attempt=1, cycle_token=1),
                Finished(
                    job_id=FIRST, expected_revision=2, at=7, diagnostic=None, disposition=0,
                    execution_token=2, next_attempt=None, next_due_at=None, outcome=0,
                ),
            ]
        )  # fmt: skip
        assert journal.state.jobs[FIRST].state == "completed"


def test_rejected_promotion_keeps_job_result(root: str) -> None:
    with open_store(root) as journal:
        common: dict[str, Any] = {"job_id": FIRST, "at": 7}
        journal.append(
            [
                insertion(1, 1),
                Started(expected_revision=1, attempt=1, cycle_token=1, **common),
                Finished(
                    expected_revision=2, diagnostic=None, disposition=0, execution_token=2,
                    next_attempt=None, next_due_at=None, outcome=0, **common,
                ),
                ResultRecorded(expected_revision=3, result="kept", **common),
            ]
        )  # fmt: skip
        row = Row(job_id=FIRST, row=encode_body({"revision": 3, "state": "succeeded"}))
        for _ in range(2):
            with pytest.raises(JournalError):
                journal.append([row, row])
            assert journal.state.find_result(FIRST).result == "kept"


def test_interrupted_state_change_poisons_journal(root: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """The in-memory state may be inconsistent, so no records based on it can be written."""
    journal = open_store(root)
    put = StoreState._put_job

    def interrupted(*args: Any) -> None:
        put(*args)
        raise KeyboardInterrupt

    with monkeypatch.context() as patch:
        patch.setattr(StoreState, "_put_job", interrupted)
        with pytest.raises(KeyboardInterrupt):
            journal.append([insertion(1, 1)])
    with pytest.raises(JournalError) as caught:
        journal.append([Started(job_id=FIRST, expected_revision=1, at=6, attempt=1, cycle_token=1)])
    assert caught.value.refusal == "poisoned"
    journal.close()
    open_store(root).close()


@pytest.mark.parametrize("moment", ["applied", "about to write", "written"])
def test_interrupted_append_poisons_journal(root: str, moment: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """The record may not have been written, so a later append could leave a gap."""
    journal = open_store(root)

    def interrupted(*args: Any) -> None:
        raise KeyboardInterrupt

    part, name = {
        "applied": (journal._commit, "add"),
        "about to write": (journal._commit, "_lead"),
        "written": (journal._space, "mark_written"),
    }[moment]
    with monkeypatch.context() as patch:
        patch.setattr(part, name, interrupted)
        with pytest.raises(KeyboardInterrupt):
            journal.append([insertion(1, 1)])
    with pytest.raises(JournalError, match="poisoned"):
        journal.append([insertion(2, 2)])
    journal.close()
    with open_store(root) as journal:
        assert len(journal.state.jobs) == (moment == "written")


def test_write_rejects_sequence_gap(root: str) -> None:
    """Checking offsets is not enough: a record lost at the end of a segment does not shift the next one."""
    with open_journal(root, replace(OPTIONS, rotation_target_bytes=500)) as journal:
        journal.append([insertion(1, 1)])
        writes: list[PendingWrite] = []
        payloads = [encode_payload(insertion(number, number)) for number in (2, 3)]
        journal.tail.plan(payloads, writes)
        writes[-1].sequence += 1
        with pytest.raises(JournalError, match="writer_state_mismatch"):
            journal.tail.write(writes)
    open_store(root).close()


def test_forked_child_cannot_append(root: str) -> None:
    with open_store(root) as journal:
        journal.append([insertion(1, 1)])
        child = os.fork()
        if child == 0:
            refusal = ""
            try:
                journal.append([insertion(2, 2)])
            except JournalError as error:
                refusal = error.refusal
            os._exit(0 if refusal == "caller_lost" else 1)
        assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0
        journal.append([insertion(3, 2)])
    with open_store(root) as journal:
        assert len(journal.state.jobs) == 2


def test_pending_writes_reserve_disk_space(root: str, monkeypatch: pytest.MonkeyPatch) -> None:
    with open_store(root) as journal:
        stats = SimpleNamespace(f_bavail=1_000, f_frsize=1)
        with monkeypatch.context() as patch:
            patch.setattr(os, "fstatvfs", lambda fd: stats)
            journal.submit([insertion(1, 1)])
            with pytest.raises(JournalFull):
                journal.submit([insertion(2, 2)])
            journal.flush()  # The patched free space does not decrease.
            journal.append([insertion(3, 2)])
        assert journal._space.reserved == 0
