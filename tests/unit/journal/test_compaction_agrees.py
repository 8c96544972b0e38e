"""What a compaction writes opens again and says what its owner holds, whatever was stored and whoever
interferes."""

from __future__ import annotations

import os
import threading
import time
from pathlib import Path
from typing import Any

import pytest

from django_belay.exceptions import JournalError
from django_belay.storage.journal.files.compaction import compact
from django_belay.storage.journal.files.creation import create_store
from django_belay.storage.journal.files.journal import Journal, JournalOptions, open_journal
from django_belay.storage.journal.format.event_v1 import Finished, Inserted, Started
from django_belay.storage.journal.format.event_v2 import ResultRecorded
from django_belay.storage.journal.format.extension import Operation, Row, encode_body
from django_belay.storage.journal.format.manifest import INFINITY

from .assertions import reason
from .history import History, definition, view

OPTIONS = JournalOptions(durability="write", writer="inline", rotation_target_bytes=4096, reserve_bytes=0)
JOB = b"J" * 16
COMMON: dict[str, Any] = {"job_id": JOB, "at": 10}


@pytest.fixture
def root(tmp_path: Path) -> str:
    path = os.path.join(os.path.realpath(tmp_path), "store")
    create_store(path, now_ms=1, retention=INFINITY, durability="write")
    return path


def operation(**effects: Any) -> Operation:
    return Operation(at=1, client="c", effects=encode_body(effects), op="x", request=1)


def compact_and_reopen(root: str, journal: Journal) -> None:
    """Both say the same afterwards."""
    compact(journal, now_ms=20, retention=INFINITY)
    held = view(journal.state)
    journal.close()
    with open_journal(root, OPTIONS) as again:
        assert view(again.state) == held


def test_what_is_written_last_before_the_switch_is_read_in_its_new_place(
    root: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Who writes the last batch may find the owner's lock taken, and nobody submits after him."""
    history = History(seed=1)
    with open_journal(root, OPTIONS) as journal:
        for _ in range(30):
            journal.append([history.draw(journal.state)])
        done = []

        def pace(number: int) -> None:
            if done:
                return
            monkeypatch.setattr(journal._commit, "_on_written", lambda: None)
            order = journal.state.next_order
            end = Finished(
                expected_revision=2, diagnostic=None, disposition=0, execution_token=2,
                next_attempt=None, next_due_at=None, outcome=0, **COMMON,
            )  # fmt: skip
            done.append(
                journal.append(
                    [
                        Inserted(definition=definition(), eligible_at=10, availability_order=order, **COMMON),
                        Started(expected_revision=1, attempt=1, cycle_token=1, **COMMON),
                        end,
                        ResultRecorded(expected_revision=3, result="mine", **COMMON),
                    ]
                )
            )

        compact(journal, now_ms=10, retention=INFINITY, throttle=pace)
        monkeypatch.undo()
        for _ in range(60):
            journal.append([history.draw(journal.state)])
        where = journal.state.results[JOB]
        assert isinstance(where, int)
        assert journal.recovered.reader.result(where).result == "mine"


def test_results_that_come_and_go_during_a_compaction_are_read_once(root: str) -> None:
    """The place of a result stands in its packed job, which others change while the base is written."""
    ids = [bytes([number]) * 16 for number in range(1, 41)]

    def result(job_id: bytes) -> ResultRecorded:
        return ResultRecorded(at=10, expected_revision=3, job_id=job_id, result=job_id.hex())

    def change(done: int) -> None:
        for _ in range(2):
            if late:
                journal.append([result(late.pop())])  # its job had ended before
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


def finished_job(job_id: bytes, order: int) -> list[Inserted | Started | Finished]:
    common: dict[str, Any] = {"job_id": job_id, "at": 10}
    return [
        Inserted(definition=definition(), eligible_at=10, availability_order=order, **common),
        Started(expected_revision=1, attempt=1, cycle_token=1, **common),
        Finished(
            expected_revision=2, diagnostic=None, disposition=0, execution_token=2, next_attempt=None,
            next_due_at=None, outcome=0, **common,
        ),
    ]  # fmt: skip


def test_rows_that_share_an_order_do_not_spoil_the_base(root: str) -> None:
    """The tail takes them; a base that refused them would be found out after the old one is gone."""
    ready = {"revision": 1, "set": {"id": 1, "state": "ready", "order": 5}}
    journal = open_journal(root, OPTIONS)
    journal.append([operation(jobs={"07" * 16: ready, "08" * 16: ready})])
    compact_and_reopen(root, journal)


def test_the_next_order_follows_that_of_a_promoted_job(root: str) -> None:
    journal = open_journal(root, OPTIONS)
    journal.append([Inserted(definition=definition(), eligible_at=10, availability_order=1, **COMMON)])
    journal.append([Row(job_id=JOB, row=encode_body({"revision": 1, "state": "ready", "order": 9}))])
    assert journal.state.next_order == 10
    compact_and_reopen(root, journal)


def test_table_rows_of_any_size_share_records_that_hold_them(root: str) -> None:
    journal = open_journal(root, OPTIONS)
    for key, size in (("a", 1_000_000), ("b", 8_000_000), ("c", 10), ("d", 10)):
        journal.append([operation(tables={"steps": {key: {"value": "x" * size}}})])
    compact_and_reopen(root, journal)


def test_closing_gives_a_compaction_up_and_waits_for_it(root: str) -> None:
    """Else it went on with descriptors that are closed, or another file's by then."""
    history = History(seed=1)
    journal = open_journal(root, OPTIONS)
    for _ in range(60):
        journal.append([history.draw(journal.state)])
    begun, names = threading.Event(), []

    def pace(done: int) -> None:
        begun.set()
        while not journal.closed:
            time.sleep(0.001)  # until the other thread has got as far as to wait

    def run() -> None:
        names.append(reason(compact, journal, now_ms=1, retention=INFINITY, pace=pace))

    thread = threading.Thread(target=run)
    thread.start()
    assert begun.wait(10)
    journal.close()
    assert len(os.listdir(f"{root}/epochs")) == 1
    thread.join()
    assert names == ["compaction_cancelled"]
    with pytest.raises(JournalError, match="compaction_not_admitted"):
        compact(journal, now_ms=1, retention=INFINITY)
    open_journal(root, OPTIONS).close()
