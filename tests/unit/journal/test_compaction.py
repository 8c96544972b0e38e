"""Test that compaction drops only expired jobs and preserves concurrent appends."""

from __future__ import annotations

import errno
import gc
import os
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import pytest

from django_belay.exceptions import JournalError
from django_belay.storage.journal.files import compaction
from django_belay.storage.journal.files.compaction import compact
from django_belay.storage.journal.files.journal import Journal, JournalOptions, open_journal
from django_belay.storage.journal.format.event_v1 import Finished, Inserted, Retried, Started
from django_belay.storage.journal.format.extension import Frame, Operation, encode_body
from django_belay.storage.journal.format.manifest import INFINITY, Retention
from django_belay.storage.journal.format.snapshot import TERMINAL, CoreJob

from .compaction_helpers import HOUR, RowHistory, reread
from .expiry import compact_by_age
from .history import History, definition, dump_state


def open_store(path: str, **changes: Any) -> Journal:
    options: dict[str, Any] = {
        "durability": "write", "writer": "inline", "rotation_target_bytes": 4096, "reserve_bytes": 0,
    }  # fmt: skip
    return open_journal(path, JournalOptions(**{**options, **changes}))


@pytest.mark.parametrize("offline", [True, False])
@pytest.mark.parametrize("writer", ["inline", "subprocess"])
def test_infinite_retention_keeps_everything(root: str, offline: bool, writer: str) -> None:
    history = History(seed=3)
    with open_store(root, writer=writer) as journal:
        for _ in range(400):
            journal.append([history.draw(journal.state)])
        before = dump_state(journal.state)
        report = compact(journal, now_ms=history.now, retention=INFINITY, offline=offline)
        after = dump_state(journal.state)
        assert report.reclaimed
        assert report.expired_jobs == 0
        if not offline:
            assert after == before
        for _ in range(50):
            journal.append([history.draw(journal.state)])
        last = dump_state(journal.state)
    assert reread(root) == last
    assert len(os.listdir(f"{root}/epochs")) == 1


@pytest.mark.release
def test_appends_during_compaction_are_preserved(root: str) -> None:
    history = History(seed=11)
    with open_store(root) as journal:
        for _ in range(300):
            journal.append([history.draw(journal.state)])

        def throttle(done: int) -> None:
            for _ in range(8):
                journal.append([history.draw(journal.state)])

        report = compact(journal, now_ms=history.now, retention=INFINITY, throttle=throttle)
        assert report.caught_up_records > 100
        journal.append([history.draw(journal.state)])
        compact(journal, now_ms=history.now, retention=INFINITY, throttle=throttle)
        last = dump_state(journal.state)
    assert reread(root) == last


def test_groups_appended_during_compaction_are_copied_once(root: str) -> None:
    """A group and a compaction can have equal change logs. Finishing the group must remove only its log."""

    def pair(number: int) -> list[Any]:
        common: dict[str, Any] = {"job_id": number.to_bytes(16), "at": 10}
        first = Inserted(definition=definition(), eligible_at=10, availability_order=number, **common)
        return [first, Started(expected_revision=1, attempt=1, cycle_token=1, **common)]

    with open_store(root) as journal:
        journal.append(pair(1))
        number = iter(range(2, 100))
        compact(
            journal,
            now_ms=20,
            retention=INFINITY,
            throttle=lambda done: [journal.append(pair(next(number))) for _ in "ab"] and None,
        )
        last = dump_state(journal.state)
    assert reread(root) == last


def test_only_finished_jobs_past_their_retention_expire(root: str) -> None:
    history = History(seed=5)
    with open_store(root) as journal:
        for _ in range(400):
            journal.append([history.draw(journal.state)])
        jobs = {job_id: journal.state.find_job(job_id) for job_id in journal.state.jobs}
        finish_times = sorted(job.terminal_at for job in jobs.values() if job and job.terminal_at is not None)
        cut = finish_times[len(finish_times) // 2]
        compact_by_age(journal, now_ms=cut + HOUR, retention=Retention(unit="hours", amount=1))
        expected = {job_id for job_id, job in jobs.items() if not is_expired(job, cut)}
        assert set(journal.state.jobs) == expected
        assert set(journal.state.results) <= expected
    assert set(reread(root)["jobs"]) == expected  # type: ignore[call-overload]


def is_expired(job: CoreJob | None, cut: int) -> bool:
    return job is not None and job.state in TERMINAL and (job.terminal_at or 0) <= cut


def test_same_state_gives_the_same_base(root: str, tmp_path: Path) -> None:
    history = History(seed=9)
    with open_store(root) as journal:
        for _ in range(200):
            journal.append([history.draw(journal.state)])
        bases = []
        for _ in range(2):
            compact(journal, now_ms=history.now, retention=INFINITY, offline=True)
            segments = journal.recovered.generation.segments.path
            bases.append([Path(segments, name).read_bytes() for name in sorted(os.listdir(segments))])
    assert bases[0] == bases[1]


def test_retrying_expired_job_aborts_compaction(root: str) -> None:
    job_id = bytes(15) + b"\x01"
    common: dict[str, Any] = {"job_id": job_id, "at": 10}
    job_definition = definition(max_attempts=1)
    with open_store(root) as journal:
        journal.append(
            [
                Inserted(definition=job_definition, eligible_at=10, availability_order=1, **common),
                Started(expected_revision=1, attempt=1, cycle_token=1, **common),
                Finished(
                    expected_revision=2,
                    diagnostic=1,
                    disposition=2,
                    execution_token=2,
                    next_attempt=None,
                    next_due_at=None,
                    outcome=1,
                    **common,
                ),
            ]
        )
        retry = Retried(
            job_id=job_id, expected_revision=3, at=99, mode=1, new_due_at=99, availability_order=2
        )

        def throttle(done: int) -> None:
            if journal.state.next_order == 2:
                journal.append([retry])

        with pytest.raises(JournalError) as caught:
            compact_by_age(
                journal, now_ms=10 * HOUR, retention=Retention(unit="hours", amount=1), throttle=throttle
            )
        assert caught.value.refusal == "candidate_mismatch"
        before = dump_state(journal.state)
        journal.append([Started(job_id=job_id, expected_revision=4, at=100, attempt=1, cycle_token=4)])
        assert len(os.listdir(f"{root}/epochs")) == 1
    assert before["next_order"] == 3
    assert reread(root)["next_order"] == 3


def test_compaction_does_not_leak_file_descriptors(root: str) -> None:
    history = History(seed=2)
    with open_store(root) as journal:
        for _ in range(60):
            journal.append([history.draw(journal.state)])
        compact(journal, now_ms=history.now, retention=INFINITY)

        def count_descriptors() -> int:
            return len(os.listdir("/dev/fd"))

        gc.collect()  # Close any files left over from earlier tests.
        before = count_descriptors()
        compact(journal, now_ms=history.now, retention=INFINITY)
        for limit in (0, 500):
            with pytest.raises(JournalError):
                compact(journal, now_ms=history.now, retention=INFINITY, candidate_limit=limit)
        assert count_descriptors() == before


def test_exceeding_candidate_limit_keeps_old_generation(root: str) -> None:
    history = History(seed=2)
    with open_store(root) as journal:
        for _ in range(100):
            journal.append([history.draw(journal.state)])
        epochs = os.listdir(f"{root}/epochs")
        with pytest.raises(JournalError) as caught:
            compact(journal, now_ms=history.now, retention=INFINITY, candidate_limit=2_000)
        assert caught.value.refusal == "candidate_limit"
        assert os.listdir(f"{root}/epochs") == epochs
        journal.append([history.draw(journal.state)])
        last = dump_state(journal.state)
    assert reread(root) == last


def test_extended_jobs_and_tables_are_preserved(root: str) -> None:
    row = {"id": 1, "state": "ready", "order": 1, "queue": "default"}
    done = {"id": 2, "state": "succeeded", "finished_at": 5, "parent_id": 1}
    expired_row = {"id": 3, "state": "succeeded", "finished_at": 5}
    effects = {
        "jobs": {bytes([number] * 16).hex(): {"revision": 1, "set": item} for number, item in enumerate((row, done, expired_row), 1)},
        "tables": {"steps": {f"1/{number:03}": {"value": "x" * 50} for number in range(40)}},
    }  # fmt: skip
    with open_store(root) as journal:
        journal.append([Operation(at=1, client="c", effects=encode_body(effects), op="insert", request=1)])
        assert journal.state.next_order == 2
        compact_by_age(journal, now_ms=10 * HOUR, retention=Retention(unit="hours", amount=1), offline=True)
        last = dump_state(journal.state)
        assert set(journal.state.extended) == {bytes([1] * 16), bytes([2] * 16)}
    assert reread(root) == last


@pytest.mark.merge
@pytest.mark.parametrize(
    "seed", [0, *(pytest.param(seed, marks=pytest.mark.release) for seed in range(1, 4))]
)
def test_extended_jobs_survive_operations_during_compaction(root: str, seed: int) -> None:
    rows = RowHistory(seed)
    with open_store(root) as journal:
        for _ in range(150):
            journal.append(rows.draw(journal.state))

        def throttle(done: int) -> None:
            for _ in range(4):
                journal.append(rows.draw(journal.state))

        for _ in range(2):
            compact(journal, now_ms=1, retention=INFINITY, throttle=throttle)
            for _ in range(20):
                journal.append(rows.draw(journal.state))
        last = dump_state(journal.state)
        assert len(journal.state.extended.open) < len(journal.state.extended)
    assert reread(root) == last
    with open_store(root) as journal:
        assert dump_state(journal.state) == last
        compact_by_age(journal, now_ms=rows.number * HOUR, retention=Retention(unit="hours", amount=20))
        expected = dump_state(journal.state)
    assert reread(root) == expected
    assert len(expected["extended"]) < len(last["extended"])  # type: ignore[arg-type]


@pytest.mark.parametrize("is_pruned", [False, True])
def test_updating_expired_row_keeps_it_or_aborts_compaction(
    root: str, monkeypatch: pytest.MonkeyPatch, is_pruned: bool
) -> None:
    """The tail cannot update a row that has already been omitted from the new base."""
    monkeypatch.setattr(compaction, "STEP_RECORDS", 1)
    expired, kept = (bytes([number] * 16).hex() for number in (7, 8))

    def change(name: str, revision: int, **columns: Any) -> Operation:
        effects = {"jobs": {name: {"revision": revision, "set": columns}}}
        return Operation(at=1, client="c", effects=encode_body(effects), op="retry", request=revision)

    with open_store(root) as journal:
        journal.append([change(expired, 1, id=1, state="failed", finished_at=5)])
        journal.append([change(kept, 1, id=2, state="ready", finished_at=None)])
        done: list[object] = []

        def throttle(number: int) -> None:
            if not done and bool(journal.state.expired) is is_pruned:
                done.append(journal.append([change(expired, 2, state="ready", finished_at=None)]))

        with pytest.raises(JournalError) if is_pruned else nullcontext() as caught:
            compact_by_age(
                journal, now_ms=9 * HOUR, retention=Retention(unit="hours", amount=1), throttle=throttle
            )
        assert caught is None or caught.value.refusal == "candidate_mismatch"
        last = dump_state(journal.state)
    assert done
    assert len(last["extended"]) == 2
    assert reread(root) == last


def test_frame_aborted_during_compaction_has_no_effect(root: str) -> None:
    job_id = bytes(15) + b"\x01"

    def start(revision: int) -> Started:
        return Started(job_id=job_id, at=10, expected_revision=revision, attempt=1, cycle_token=1)

    with open_store(root) as journal:
        journal.append(
            [Inserted(definition=definition(), eligible_at=10, availability_order=1, job_id=job_id, at=10)]
        )
        done = []

        def throttle(number: int) -> None:
            if not done:
                begin, abort = Frame(mark="begin", operation="x"), Frame(mark="abort", operation="x")
                done.append(journal.append([begin, start(1), abort, start(1)]))

        report = compact(journal, now_ms=10, retention=INFINITY, throttle=throttle)
        assert report.caught_up_records == 4
        last = dump_state(journal.state)
    assert reread(root) == last


@pytest.mark.parametrize("fault", [OSError(errno.EMFILE, "injected"), KeyboardInterrupt()])
def test_failure_after_updating_current_poisons_journal(
    root: str, fault: BaseException, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The owner must stop writing, because its memory does not match the new generation on disk."""
    history = History(seed=4)
    journal = open_store(root)
    for _ in range(60):
        journal.append([history.draw(journal.state)])
    last = dump_state(journal.state)
    gc.collect()  # Close any files left over from earlier tests.
    descriptors = len(os.listdir("/dev/fd"))

    def fail(*args: object) -> None:
        raise fault

    with monkeypatch.context() as patch:
        patch.setattr(journal, "switch_generation", fail)
        with pytest.raises((JournalError, KeyboardInterrupt)):
            compact(journal, now_ms=history.now, retention=INFINITY)
    assert journal.tail.poisoned
    assert len(os.listdir("/dev/fd")) == descriptors
    with pytest.raises(JournalError) as caught:
        journal.append([history.draw(journal.state)])
    assert caught.value.refusal in ("mutation_not_admitted", "poisoned")
    journal.close()
    assert reread(root) == last
    with open_store(root) as journal:
        journal.append([history.draw(journal.state)])
    assert len(os.listdir(f"{root}/epochs")) == 1
