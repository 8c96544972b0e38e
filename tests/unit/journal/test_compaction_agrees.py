"""Test edge cases in which a compacted store could differ from the owner's in-memory state."""

from __future__ import annotations

import os
import threading
import time
from typing import Any

import pytest

from django_belay.exceptions import JournalError
from django_belay.storage.journal.files.compaction import compact
from django_belay.storage.journal.files.journal import Journal, JournalOptions, open_journal
from django_belay.storage.journal.format.event_v1 import Finished, Inserted, Started
from django_belay.storage.journal.format.event_v2 import ResultRecorded
from django_belay.storage.journal.format.extension import Operation, Row, encode_body
from django_belay.storage.journal.format.manifest import INFINITY

from .compaction_agrees_helpers import finished_job
from .helpers import catch_code
from .history import History, definition, dump_state

OPTIONS = JournalOptions(durability="write", writer="inline", rotation_target_bytes=4096, reserve_bytes=0)
JOB = b"J" * 16
COMMON: dict[str, Any] = {"job_id": JOB, "at": 10}


def operation(**effects: Any) -> Operation:
    return Operation(at=1, client="c", effects=encode_body(effects), op="x", request=1)


def compact_and_reopen(root: str, journal: Journal) -> None:
    """Compact the store and assert that reopening it restores the same state."""
    compact(journal, now_ms=20, retention=INFINITY)
    expected = dump_state(journal.state)
    journal.close()
    with open_journal(root, OPTIONS) as reopened:
        assert dump_state(reopened.state) == expected


def test_job_finished_during_compaction_keeps_its_result(root: str) -> None:
    history = History(seed=1)
    with open_journal(root, OPTIONS) as journal:
        for _ in range(30):
            journal.append([history.draw(journal.state)])
        done = []

        def throttle(number: int) -> None:
            if done:
                return
            order = journal.state.next_order
            finished = Finished(
                expected_revision=2, diagnostic=None, disposition=0, execution_token=2,
                next_attempt=None, next_due_at=None, outcome=0, **COMMON,
            )  # fmt: skip
            done.append(
                journal.append(
                    [
                        Inserted(definition=definition(), eligible_at=10, availability_order=order, **COMMON),
                        Started(expected_revision=1, attempt=1, cycle_token=1, **COMMON),
                        finished,
                        ResultRecorded(expected_revision=3, result="mine", **COMMON),
                    ]
                )
            )

        compact(journal, now_ms=10, retention=INFINITY, throttle=throttle)
        for _ in range(60):
            journal.append([history.draw(journal.state)])
        assert journal.state.find_result(JOB).result == "mine"


def test_results_added_and_removed_during_compaction(root: str) -> None:
    ids = [bytes([number]) * 16 for number in range(1, 41)]

    def result(job_id: bytes) -> ResultRecorded:
        return ResultRecorded(at=10, expected_revision=3, job_id=job_id, result=job_id.hex())

    def change(done: int) -> None:
        for _ in range(2):
            if late:
                journal.append([result(late.pop())])  # The job has already finished.
            if promoted:
                row = {"revision": 3, "state": "succeeded", "finished_at": 10}
                journal.append([Row(job_id=promoted.pop(), row=encode_body(row))])

    journal = open_journal(root, OPTIONS)
    late, promoted = ids[::2], ids[1::2]
    for job_id in ids:
        journal.append([*finished_job(job_id, journal.state.next_order)])
    for job_id in promoted:
        journal.append([result(job_id)])
    compact(journal, now_ms=20, retention=INFINITY, throttle=change)
    assert not late
    assert not promoted
    assert list(journal.state.results) == ids[::2]
    compact_and_reopen(root, journal)


def test_base_accepts_rows_with_equal_order(root: str) -> None:
    """The tail accepts these rows. A base that rejected them would fail after the old files were deleted."""
    ready = {"revision": 1, "set": {"id": 1, "state": "ready", "order": 5}}
    journal = open_journal(root, OPTIONS)
    journal.append([operation(jobs={"07" * 16: ready, "08" * 16: ready})])
    compact_and_reopen(root, journal)


def test_promoted_job_advances_next_order(root: str) -> None:
    journal = open_journal(root, OPTIONS)
    journal.append([Inserted(definition=definition(), eligible_at=10, availability_order=1, **COMMON)])
    journal.append([Row(job_id=JOB, row=encode_body({"revision": 1, "state": "ready", "order": 9}))])
    assert journal.state.next_order == 10
    compact_and_reopen(root, journal)


def test_large_table_rows_are_split_across_records(root: str) -> None:
    journal = open_journal(root, OPTIONS)
    for key, size in (("a", 1_000_000), ("b", 8_000_000), ("c", 10), ("d", 10)):
        journal.append([operation(tables={"steps": {key: {"value": "x" * size}}})])
    compact_and_reopen(root, journal)


def test_close_cancels_compaction_and_waits_for_it(root: str) -> None:
    """Otherwise the compaction could use file descriptors that have been closed or reused."""
    history = History(seed=1)
    journal = open_journal(root, OPTIONS)
    for _ in range(60):
        journal.append([history.draw(journal.state)])
    started, codes = threading.Event(), []

    def throttle(done: int) -> None:
        started.set()
        while not journal.closed:
            time.sleep(0.001)

    def run() -> None:
        codes.append(catch_code(compact, journal, now_ms=1, retention=INFINITY, throttle=throttle))

    thread = threading.Thread(target=run)
    thread.start()
    assert started.wait(60)
    journal.close()
    assert len(os.listdir(f"{root}/epochs")) == 1
    thread.join()
    assert codes == ["compaction_cancelled"]
    with pytest.raises(JournalError, match="compaction_not_admitted"):
        compact(journal, now_ms=1, retention=INFINITY)
    open_journal(root, OPTIONS).close()
