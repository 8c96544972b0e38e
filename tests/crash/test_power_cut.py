"""Power loss at every step: confirmed records survive, and a damaged tail is reported and can be salvaged.

Each scenario is recorded once. The store is then rebuilt after each step in every crash variant, opened, and
compared with the state that had been confirmed at that step.
"""

from __future__ import annotations

import errno
import os
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from django_belay.exceptions import JournalError
from django_belay.storage.journal.files import failpoints
from django_belay.storage.journal.files.backup import CopyOptions, backup, restore
from django_belay.storage.journal.files.compaction import compact
from django_belay.storage.journal.files.creation import create_store
from django_belay.storage.journal.files.journal import Journal, JournalOptions, open_journal
from django_belay.storage.journal.files.ownership import acquire
from django_belay.storage.journal.files.recovery import recover
from django_belay.storage.journal.files.salvage import salvage
from django_belay.storage.journal.format.manifest import INFINITY
from tests.unit.journal.history import History, dump_state

from .power_cut import VARIANTS, Disk, Recorder, Variant

pytestmark = pytest.mark.merge

SYNC = JournalOptions(
    durability="sync", validated_filesystem=True, writer="inline", rotation_target_bytes=2048, reserve_bytes=0
)
TAIL_FAULTS = {
    "incomplete_record", "incomplete_footer", "incomplete_segment_header", "ambiguous_short_tail",
    "record_checksum", "header_checksum", "invalid_magic", "zero_byte_segment", "corrupt_segment_header",
    "corrupt_footer", "checksum",
}  # fmt: skip


@pytest.fixture
def base(tmp_path: Path) -> str:
    return os.path.realpath(tmp_path)


def new_store(base: str, records: int = 0, seed: int = 1) -> tuple[str, History]:
    path = f"{base}/store"
    create_store(path, now_ms=1_000, retention=INFINITY, durability="write")
    history = History(seed=seed)
    with open_journal(path, SYNC) as journal:
        for _ in range(records):
            journal.append([history.draw(journal.state)])
    return path, history


class Run:
    """A recorded scenario, with its steps and the states that were confirmed along the way."""

    def __init__(self, root: str) -> None:
        self.root = root
        self.recorder = Recorder()
        self.disk = Disk(root)
        self.acknowledged: list[tuple[int, dict[str, Any]]] = []

    def acknowledge(self, journal: Journal) -> None:
        self.acknowledged.append((len(self.recorder.steps), comparable(dump_state(journal.state))))

    def at(self, number: int) -> tuple[dict[str, Any] | None, list[dict[str, Any]]]:
        """Return the last state confirmed by step ``number``, and a list with the next state, if any."""
        past = [snapshot for steps, snapshot in self.acknowledged if steps <= number]
        later = [snapshot for steps, snapshot in self.acknowledged if steps > number]
        return (past[-1] if past else None), later[:1]


def comparable(snapshot: dict[str, Any]) -> dict[str, Any]:
    schedules = {name: (item.revision, item.next_at) for name, item in snapshot["schedules"].items()}
    return {
        **snapshot,
        "schedules": schedules,
        "next_order": None,
        "jobs": {k: job_fields(v) for k, v in snapshot["jobs"].items()},
    }


def job_fields(job: Any) -> tuple[object, ...]:
    return (job.revision, job.state, job.attempt, job.definition.encoded, job.terminal_at)


def load_state(path: str) -> dict[str, Any]:
    with acquire(path) as ownership:
        recovered = recover(ownership)
        snapshot = comparable(dump_state(recovered.state))
        recovered.close()
    return snapshot


def load_state_or_error(path: str) -> dict[str, Any] | JournalError:
    try:
        return load_state(path)
    except JournalError as error:
        return error


def check_all(run: Run, base: str, variants: tuple[Variant, ...] = VARIANTS) -> dict[str, int]:
    outcomes = {"opened": 0, "refused": 0}
    for number in range(len(run.recorder.steps) + 1):
        if number:
            run.disk.feed(run.recorder.steps[number - 1])
        for variant in variants:
            rebuilt = Path(base) / "rebuilt"
            run.disk.write_to(rebuilt, variant)
            outcomes[check_one(run, number, variant, str(rebuilt), base)] += 1
            shutil.rmtree(rebuilt)
    return outcomes


def check_one(run: Run, number: int, variant: Variant, rebuilt: str, base: str) -> str:
    last_confirmed, following = run.at(number)
    label = f"{variant} after {run.recorder.steps[number - 1].point if number else 'nothing'}"
    snapshot = load_state_or_error(rebuilt)
    if isinstance(snapshot, dict):
        assert snapshot in [last_confirmed, *following], label
        return "opened"
    assert variant in ("torn", "zeros"), f"{label}: {snapshot}"
    assert snapshot.refusal in TAIL_FAULTS, f"{label}: {snapshot}"
    assert snapshot.path is not None
    assert snapshot.offset is not None, f"{label}: {snapshot}"
    salvage(rebuilt, f"{base}/saved", durability="write")
    assert load_state(f"{base}/saved") in [last_confirmed, *following], label
    shutil.rmtree(f"{base}/saved")
    return "refused"


def test_append_and_rotation(base: str) -> None:
    path, history = new_store(base)
    run = Run(path)
    with open_journal(path, SYNC) as journal, failpoints.arm(run.recorder):
        run.acknowledge(journal)
        for _ in range(14):
            journal.append([history.draw(journal.state)])
            run.acknowledge(journal)
        assert journal.tail.written.segment_id >= 3
    assert {"append.write", "append.fsync", "rotate.footer.write", "rotate.footer.fsync", "rotate.stage.create",
            "rotate.stage.write", "rotate.stage.fsync", "rotate.rename", "rotate.fsync_dir"} <= set(run.recorder.points)  # fmt: skip
    outcomes = check_all(run, base)
    assert outcomes["opened"] > outcomes["refused"] > 0


def test_compaction(base: str) -> None:
    path, history = new_store(base, records=12)
    run = Run(path)
    with open_journal(path, SYNC) as journal, failpoints.arm(run.recorder):
        run.acknowledge(journal)
        calls = []

        def throttle(done: int) -> None:
            if not calls:
                calls.append(done)
                journal.append([history.draw(journal.state)])
                run.acknowledge(journal)

        compact(journal, now_ms=history.now, retention=INFINITY, throttle=throttle)
        run.acknowledge(journal)
        journal.append([history.draw(journal.state)])
        run.acknowledge(journal)
    points = set(run.recorder.points)
    for prefix in ("compact.base", "compact.manifest", "compact.tail", "compact.delta", "compact.generation",
                   "compact.current", "reclaim.segment", "reclaim.manifest", "reclaim.epoch"):  # fmt: skip
        assert any(point.startswith(prefix) for point in points), prefix
    check_all(run, base)


def test_store_is_writable_after_a_kill_at_any_compaction_step(base: str) -> None:
    path, history = new_store(base, records=12)
    run = Run(path)
    with open_journal(path, SYNC) as journal, failpoints.arm(run.recorder):
        compact(journal, now_ms=history.now, retention=INFINITY)
        expected = comparable(dump_state(journal.state))
    for number in range(len(run.recorder.steps) + 1):
        if number:
            run.disk.feed(run.recorder.steps[number - 1])
        rebuilt = Path(base) / "rebuilt"
        run.disk.write_to(rebuilt, "kill")
        next_history = History(seed=99)
        with open_journal(str(rebuilt), SYNC) as journal:
            assert comparable(dump_state(journal.state)) == expected
            journal.append([next_history.draw(journal.state)])
            last = comparable(dump_state(journal.state))
        assert load_state(str(rebuilt)) == last
        shutil.rmtree(rebuilt)


EXPECTED_INIT = {
    "existing_root_or_lock_missing", "initialization_required", "epochs_missing", "authority_metadata_missing",
    "metadata_missing_or_invalid", "metadata_checksum", "metadata_length",
}  # fmt: skip


def test_store_creation_is_atomic(base: str) -> None:
    run = Run(f"{base}/store")
    run.disk = Disk(base)
    with failpoints.arm(run.recorder):
        create_store(f"{base}/store", now_ms=1, retention=INFINITY, durability="write")
    assert {"init.root.mkdir", "init.lock.create", "init.store.marker.rename", "init.store.generation.rename",
            "init.store.current.rename", "init.store.current.fsync_dir"} <= set(run.recorder.points)  # fmt: skip
    last_rename = max(
        i for i, step in enumerate(run.recorder.steps, 1) if step.point == "init.store.current.rename"
    )
    for number in range(len(run.recorder.steps) + 1):
        if number:
            run.disk.feed(run.recorder.steps[number - 1])
        for variant in VARIANTS:
            rebuilt = Path(base).parent / f"{Path(base).name}-rebuilt"
            run.disk.write_to(rebuilt, variant)
            snapshot = load_state_or_error(f"{rebuilt}/store")
            if isinstance(snapshot, dict):
                assert snapshot["jobs"] == {}
                assert number >= last_rename, f"{variant} {number}"
            else:
                assert snapshot.refusal in EXPECTED_INIT, f"{variant} {number}: {snapshot}"
                assert number <= last_rename or variant != "kill"
                assert number < len(run.recorder.steps), "success was reported"
            shutil.rmtree(rebuilt)


@pytest.mark.first_case
@pytest.mark.parametrize("restoring", [False, True])
def test_backup_and_restore_are_atomic(base: str, restoring: bool) -> None:
    path, _ = new_store(base, records=10)
    expected = load_state(path)
    options = CopyOptions(durability="sync", validated_filesystem=True)
    backup(path, f"{base}/first", f"{base}/first.json", options)
    run = Run(base)
    with failpoints.arm(run.recorder):
        if restoring:
            restore(f"{base}/first", f"{base}/copy", f"{base}/copy.json", f"{base}/first.json", options)
        else:
            backup(path, f"{base}/copy", f"{base}/copy.json", options)
    rename = 1 + [step.point for step in run.recorder.steps].index("copy.rename")
    for number in range(len(run.recorder.steps) + 1):
        if number:
            run.disk.feed(run.recorder.steps[number - 1])
        for variant in VARIANTS:
            rebuilt = Path(base).parent / f"{Path(base).name}-rebuilt"
            run.disk.write_to(rebuilt, variant)
            snapshot = load_state_or_error(f"{rebuilt}/copy")
            if isinstance(snapshot, dict):
                assert snapshot == expected
                assert number >= rename
            else:
                assert snapshot.refusal == "existing_root_or_lock_missing", f"{variant} {number}: {snapshot}"
                assert number < len(run.recorder.steps), "success was reported"
            assert load_state(f"{rebuilt}/store") == expected
            shutil.rmtree(rebuilt)


def record_into(views: list[dict[str, Any]]) -> Callable[[Journal], None]:
    return lambda journal: views.append(comparable(dump_state(journal.state)))


def scenario_append(path: str, history: History, record: Callable[[Journal], None]) -> None:
    with open_journal(path, SYNC) as journal:
        record(journal)
        for _ in range(6):
            journal.append([history.draw(journal.state)])
            record(journal)


def scenario_compact(path: str, history: History, record: Callable[[Journal], None]) -> None:
    with open_journal(path, SYNC) as journal:
        record(journal)
        compact(journal, now_ms=history.now, retention=INFINITY)
        journal.append([history.draw(journal.state)])
        record(journal)


def scenario_cancel_compaction(path: str, history: History, record: Callable[[Journal], None]) -> None:
    """Cancel a compaction after its candidate is complete, then keep writing."""
    with open_journal(path, SYNC) as journal:
        record(journal)
        with pytest.raises(JournalError):
            compact(
                journal,
                now_ms=history.now,
                retention=INFINITY,
                is_cancelled=lambda: any(Path(path).glob("epochs/.tay-candidate-*/MANIFEST")),
            )
        journal.append([history.draw(journal.state)])
        record(journal)


@pytest.mark.parametrize(
    ("scenario", "code"),
    [
        # All scenarios share the code that translates errors, so only one needs every error code.
        *((scenario_append, code) for code in (errno.ENOSPC, errno.EIO, errno.EROFS, errno.EACCES)),
        *((scenario, errno.ENOSPC) for scenario in (scenario_compact, scenario_cancel_compaction)),
    ],
    ids=lambda value: errno.errorcode.get(value, "") if isinstance(value, int) else value.__name__,
)
@pytest.mark.release
def test_failing_system_calls_lose_nothing(base: str, scenario: Any, code: int) -> None:
    """Confirmed writes survive an error at any failpoint, whether or not the error stops the journal."""
    path, _ = new_store(base, records=30)
    initial = load_state(path)
    shutil.copytree(path, f"{base}/fresh")
    recorder = Recorder()
    with failpoints.arm(recorder):
        scenario(path, History(seed=4), lambda journal: None)
    for at in range(len(recorder.points)):
        shutil.rmtree(path)
        shutil.copytree(f"{base}/fresh", path)
        views = [initial]
        with failpoints.arm(Recorder(OSError(code, "injected"), at)):
            try:
                scenario(path, History(seed=4), record_into(views))
            except JournalError as error:
                assert error.refusal  # noqa: PT017  # Errors during cleanup may be suppressed.
        history = History(seed=77)
        snapshot = load_state(path)
        last_confirmed = views[-1]
        missing = [
            key
            for key, job in last_confirmed["jobs"].items()
            if key not in snapshot["jobs"] or job[0] > snapshot["jobs"][key][0]
        ]
        assert missing == [], f"{recorder.points[at]}: confirmed writes were lost"
        with open_journal(path, SYNC) as journal:
            journal.append([history.draw(journal.state)])


def test_salvage_is_atomic(base: str) -> None:
    path, history = new_store(base, records=10)
    with open_journal(path, SYNC) as journal:
        compact(journal, now_ms=history.now, retention=INFINITY)
        for _ in range(6):
            journal.append([history.draw(journal.state)])
    expected = load_state(path)
    last = sorted(Path(path).glob("epochs/e-*/segments/*.tay"))[-1]
    with last.open("ab") as file:
        file.write(b"TAY\x00\x01torn")
    run = Run(base)
    with failpoints.arm(run.recorder):
        salvage(path, f"{base}/saved", durability="sync", validated_filesystem=True)
    rename = 1 + [step.point for step in run.recorder.steps].index("salvage.store.current.rename")
    for number in range(len(run.recorder.steps) + 1):
        if number:
            run.disk.feed(run.recorder.steps[number - 1])
        for variant in VARIANTS:
            rebuilt = Path(base).parent / f"{Path(base).name}-rebuilt"
            run.disk.write_to(rebuilt, variant)
            snapshot = load_state_or_error(f"{rebuilt}/saved")
            if isinstance(snapshot, dict):
                assert snapshot == expected
                assert number >= rename
            else:
                assert snapshot.refusal in EXPECTED_INIT, f"{variant} {number}: {snapshot}"
                assert number < len(run.recorder.steps), "success was reported"
            shutil.rmtree(rebuilt)


def test_opening_a_store_whose_last_segment_is_sealed(base: str) -> None:
    path, history = new_store(base, records=6)
    with open_journal(path, SYNC) as journal:
        journal.tail.rotate()
    sorted(Path(path).glob("epochs/e-*/segments/*.tay"))[-1].unlink()
    run = Run(path)
    with failpoints.arm(run.recorder), open_journal(path, SYNC) as journal:
        run.acknowledge(journal)
        journal.append([history.draw(journal.state)])
        run.acknowledge(journal)
    run.acknowledged.insert(0, (0, run.acknowledged[0][1]))
    assert "rotate.rename" in run.recorder.points
    check_all(run, base)
