"""Test appending to a journal, including rotation, concurrency, write failures and forks."""

from __future__ import annotations

import errno
import os
import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from django_belay.exceptions import JournalError, JournalFull, JournalLocked
from django_belay.storage.journal.files import failpoints
from django_belay.storage.journal.files.journal import Journal, JournalOptions, open_journal
from django_belay.storage.journal.files.writer import SubprocessWriter
from django_belay.storage.journal.format.event_v1 import Inserted, Started
from django_belay.storage.journal.format.extension import Frame, Operation, encode_body
from tests.crash.power_cut import Recorder

from .history import History, definition, dump_state

OPTIONS = {"durability": "write", "writer": "inline", "rotation_target_bytes": 4096, "reserve_bytes": 0}


def open_store(path: str, **changes: Any) -> Journal:
    return open_journal(path, JournalOptions(**{**OPTIONS, **changes}))  # type: ignore[arg-type]


def insertion(state_order: int, number: int = 1) -> Inserted:
    return Inserted(
        job_id=number.to_bytes(16),
        at=5,
        definition=definition(),
        eligible_at=5,
        availability_order=state_order,
    )


@pytest.mark.parametrize("writer", ["inline", "subprocess"])
def test_history_survives_reopening_and_rotation(root: str, writer: str) -> None:
    history = History(seed=7)
    with open_store(root, writer=writer) as journal:
        for _ in range(300):
            journal.append([history.draw(journal.state)])
        before, sequence = dump_state(journal.state), journal.tail.planned
        assert sequence.segment_id > 3
    with open_store(root, writer=writer) as journal:
        assert dump_state(journal.state) == before
        assert journal.tail.planned == sequence
        journal.append([history.draw(journal.state)])


def test_second_owner_is_rejected(root: str) -> None:
    with open_store(root), pytest.raises(JournalLocked) as caught:
        open_store(root)
    assert caught.value.refusal == "store_busy"
    open_store(root).close()


def test_rejected_group_has_no_effect(root: str) -> None:
    with open_store(root) as journal:
        journal.append([insertion(1)])
        before, planned = dump_state(journal.state), journal.tail.planned
        wrong = Started(job_id=bytes(15) + b"\x02", expected_revision=1, at=9, attempt=1, cycle_token=1)
        with pytest.raises(JournalError) as caught:
            journal.append([insertion(2, 2), wrong, wrong])
        assert caught.value.refusal == "revision_conflict"
        assert (dump_state(journal.state), journal.tail.planned) == (before, planned)
        journal.append([insertion(2, 3)])
    with open_store(root) as journal:
        assert len(journal.state.jobs) == 2


def test_full_disk_rejects_append_without_changing_state(root: str) -> None:
    with open_store(root, reserve_bytes=1 << 60) as journal:
        with pytest.raises(JournalFull) as caught:
            journal.append([insertion(1)])
        assert caught.value.refusal == "insufficient_space"
        assert journal.state.jobs == {}
        journal._space._min_free = 0
        journal.append([insertion(1)])


def test_concurrent_appends_are_all_written(root: str) -> None:
    with open_store(root, rotation_target_bytes=1 << 20) as journal:
        barrier = threading.Barrier(8)

        def work(number: int) -> None:
            barrier.wait()
            for step in range(50):
                with journal.lock:
                    item = insertion(journal.state.next_order, 1 + number * 1000 + step)
                    sequence = journal.submit([item])
                journal.wait(sequence)

        threads = [threading.Thread(target=work, args=(number,)) for number in range(8)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        assert journal.tail.written == journal.tail.planned
    with open_store(root) as journal:
        assert len(journal.state.jobs) == 400
        assert journal.recovered.records == 400


def test_killed_writer_process_poisons_journal(root: str) -> None:
    journal = open_store(root, writer="subprocess")
    journal.append([insertion(1)])
    assert isinstance(journal.writer, SubprocessWriter)
    os.kill(journal.writer.pid, signal.SIGKILL)
    journal.writer._process.wait()
    with pytest.raises(JournalError):
        journal.append([insertion(2, 2)])
    with pytest.raises(JournalError) as caught:
        journal.append([insertion(2, 2)])
    assert caught.value.refusal == "poisoned"
    journal.close()
    with open_store(root) as journal:
        assert len(journal.state.jobs) == 1


def test_unfinished_frame_is_aborted_on_open(root: str) -> None:
    effects = encode_body({"jobs": {}, "tables": {"steps": {"1/a": {"value": 1}}}})
    operation = Operation(at=1, client="c", effects=effects, op="put_step", request=1)
    with open_store(root) as journal:
        journal.append([Frame(mark="begin", operation="big"), operation])
        assert journal.state.steps == {}
    with open_store(root) as journal:
        assert journal.state.open_frame is None
        assert journal.recovered.records == 2
        assert journal.tail.written.next_sequence == 4
        journal.append(
            [Frame(mark="begin", operation="big"), operation, Frame(mark="commit", operation="big")]
        )
        assert journal.state.steps == {"1/a": {"value": 1}}
    with open_store(root) as journal:
        assert journal.state.steps == {"1/a": {"value": 1}}


def test_transactions_are_serialized(root: str) -> None:
    with open_store(root) as journal:
        barrier = threading.Barrier(4)

        def work(number: int) -> None:
            barrier.wait()
            for step in range(40):
                job = 1 + number * 1000 + step
                with journal.lock:
                    sequence = journal.submit([insertion(journal.state.next_order, job)])
                journal.wait(sequence)

        threads = [threading.Thread(target=work, args=(number,)) for number in range(4)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
    with open_store(root) as journal:
        assert (journal.recovered.records, journal.state.next_order) == (160, 161)


def test_failed_write_poisons_journal_until_reopened(root: str) -> None:
    journal = open_store(root)
    journal.append([insertion(1)])
    with failpoints.arm(Recorder(OSError(errno.EIO, "injected"), 0)):
        with pytest.raises(JournalError) as caught:
            journal.append([insertion(2, 2)])
        assert caught.value.refusal == "eio"
    for call in (lambda: journal.append([insertion(3, 3)]), lambda: journal.wait(2), journal.tail.rotate):
        with pytest.raises(JournalError) as caught:
            call()
        assert caught.value.refusal == "poisoned"
    journal.close()
    with open_store(root) as journal:
        assert len(journal.state.jobs) == 1


def test_failed_write_raises_in_waiting_threads(root: str) -> None:
    journal = open_store(root)
    entered, release = threading.Event(), threading.Event()

    class BlockThenFail(Recorder):
        def before(self, name: str) -> None:
            entered.set()
            release.wait()
            raise OSError(errno.EIO, "injected")

    codes: list[str] = []

    def append(order: int) -> None:
        try:
            journal.append([insertion(order, order)])
        except JournalError as error:
            codes.append(error.refusal)

    with failpoints.arm(BlockThenFail()):
        first = threading.Thread(target=append, args=(1,))
        first.start()
        entered.wait()
        others = []
        for order in (2, 3):
            others.append(threading.Thread(target=append, args=(order,)))
            others[-1].start()
            while len(journal._commit._followers) < order - 1:
                time.sleep(0.001)  # The threads must submit their records in order.
        release.set()
        for thread in (first, *others):
            thread.join()
    assert sorted(codes) == ["eio", "poisoned", "poisoned"]
    journal.close()


def test_open_frame_rejects_records_from_other_threads(root: str) -> None:
    """Otherwise the records would be reported as written, and then lost if the frame was aborted."""
    with open_store(root) as journal:
        journal.submit([Frame(mark="begin", operation="big")])
        with ThreadPoolExecutor(1) as pool:
            with pytest.raises(JournalError) as caught:
                pool.submit(journal.append, [insertion(1)]).result()
            assert caught.value.refusal == "mutation_not_admitted"
            journal.append([Frame(mark="abort", operation="big")])
            pool.submit(journal.append, [insertion(1)]).result()
    with open_store(root) as journal:
        assert len(journal.state.jobs) == 1


@pytest.mark.parametrize("writer", ["inline", "subprocess"])
def test_forked_child_does_not_keep_store_locked(root: str, writer: str) -> None:
    exit_read, exit_write = os.pipe()
    ready_read, ready_write = os.pipe()
    journal = open_store(root, writer=writer)
    child = os.fork()
    if child == 0:
        os.close(exit_write)
        os.write(ready_write, b"1")
        os.read(exit_read, 1)  # Block until the parent closes the pipe.
        os._exit(0)
    try:
        os.close(exit_read)
        os.read(ready_read, 1)
        journal.append([insertion(1)])
        journal.close()  # The writer process exits only when every copy of its pipe is closed.
        with open_store(root) as reopened:
            assert len(reopened.state.jobs) == 1
    finally:
        os.close(exit_write)
        os.waitpid(child, 0)
        os.close(ready_read)
        os.close(ready_write)


def test_close_in_forked_child_does_not_affect_parent(root: str) -> None:
    with open_store(root, writer="subprocess") as journal:
        child = os.fork()
        if child == 0:
            try:
                journal.close()
            finally:
                os._exit(0 if journal.closed else 1)
        assert os.waitpid(child, 0)[1] == 0
        journal.append([insertion(1)])
        with pytest.raises(JournalError):
            open_store(root)
