"""SIGKILL during continuous writes.

Killing the owner never tears a record. Killing its writer process too may, which requires a salvage.
"""

from __future__ import annotations

import contextlib
import os
import random
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from django_belay.exceptions import JournalError
from django_belay.storage.journal.files.creation import create_store
from django_belay.storage.journal.files.inspection import Summary, inspect
from django_belay.storage.journal.files.ownership import acquire
from django_belay.storage.journal.files.recovery import recover
from django_belay.storage.journal.files.salvage import salvage
from django_belay.storage.journal.format.manifest import INFINITY
from django_belay.storage.journal.format.record import OVERHEAD_BYTES
from django_belay.storage.journal.format.segment import HEADER_BYTES
from tests.prerequisites import ROOT

OWNER = Path(__file__).with_name("kill_owner.py")
ROUNDS = int(os.environ.get("BELAY_KILL_ROUNDS", "4"))
LARGE_BYTES = (65_536, 262_144, 1_048_576, 4_194_304)
MAX_LARGE_ROUNDS = 60
PARTIAL_WRITE_TIMEOUT_S = 2.0


@pytest.fixture
def base(tmp_path: Path) -> str:
    return os.path.realpath(tmp_path)


@contextlib.contextmanager
def owner(store: str, pid_file: str, record_bytes: int = 0) -> Iterator[subprocess.Popen[str]]:
    large = [str(record_bytes)] if record_bytes else []
    process = subprocess.Popen(
        [sys.executable, str(OWNER), store, pid_file, *large],
        stdout=subprocess.PIPE,
        stderr=subprocess.DEVNULL,
        text=True,
        cwd=ROOT,
        env={**os.environ, "PYTHONPATH": str(ROOT)},
    )
    try:
        yield process
    finally:
        process.kill()
        process.wait()
        assert process.stdout is not None
        process.stdout.close()


def run_and_kill(store: str, pid_file: str, rng: random.Random, *, kill_writer_too: bool) -> int:
    """Kill an owner at a random time and return the last sequence number that it confirmed."""
    with owner(store, pid_file) as process:
        assert process.stdout is not None
        acknowledged = int(process.stdout.readline())
        time.sleep(rng.uniform(0.0, 0.06))
        if kill_writer_too:
            kill_writer(pid_file)
        process.kill()
        return max(acknowledged, read_last_sequence(process))


def run_and_kill_inside_a_write(store: str, pid_file: str, size: int, skip: int) -> int:
    """Kill the owner and its writer mid-record, after letting ``skip`` partial writes finish."""
    with owner(store, pid_file, size) as process:
        assert process.stdout is not None
        acknowledged = int(process.stdout.readline())
        (tail,) = Path(store).rglob("*.tay")
        with tail.open("rb") as file:
            file.seek(HEADER_BYTES + 16)
            record = OVERHEAD_BYTES + int.from_bytes(file.read(4))
            deadline = time.monotonic() + PARTIAL_WRITE_TIMEOUT_S
            seen = before = 0
            while time.monotonic() < deadline:
                whole, rest = divmod(os.fstat(file.fileno()).st_size - HEADER_BYTES, record)
                seen += bool(rest) and whole > before
                if rest and seen > skip:
                    break
                before = whole if rest else before
            kill_writer(pid_file)
        process.kill()
        return max(acknowledged, read_last_sequence(process))


def kill_writer(pid_file: str) -> None:
    with contextlib.suppress(ProcessLookupError):
        os.kill(int(Path(pid_file).read_text()), signal.SIGKILL)


def read_last_sequence(process: subprocess.Popen[str]) -> int:
    """Return the last sequence number in a killed owner's unread output, or 0 if there is none."""
    assert process.stdout is not None
    return max((int(line) for line in process.stdout if line.endswith("\n")), default=0)


def inspect_when_unlocked(store: str) -> Summary:
    """Inspect the store as soon as the writer process has released its lock."""
    deadline = time.monotonic() + 60
    while True:
        try:
            return inspect(store)
        except JournalError as error:
            if error.refusal != "store_busy" or time.monotonic() > deadline:
                raise
        time.sleep(0.005)  # The writer is finishing its last batch.


def inspect_or_error(store: str) -> Summary | JournalError:
    try:
        return inspect_when_unlocked(store)
    except JournalError as error:
        return error


def test_store_opens_after_owner_is_killed(base: str) -> None:
    seed = random.randrange(1 << 32)
    print(f"seed {seed}")
    rng = random.Random(seed)
    store = f"{base}/store"
    create_store(store, now_ms=1, retention=INFINITY, durability="write")
    for number in range(ROUNDS):
        if number % 20 == 19:
            shutil.rmtree(store)
            create_store(store, now_ms=1, retention=INFINITY, durability="write")
        acknowledged = run_and_kill(store, f"{base}/pid", rng, kill_writer_too=False)
        summary = inspect_when_unlocked(store)
        assert summary.records >= acknowledged
        assert summary.jobs == {"available": summary.records}


def test_store_opens_or_is_salvaged_after_owner_and_writer_are_killed(base: str) -> None:
    seed = random.randrange(1 << 32)
    print(f"seed {seed}")
    rng = random.Random(seed)
    torn = 0
    for number in range(ROUNDS):
        store = f"{base}/store{number}"
        create_store(store, now_ms=1, retention=INFINITY, durability="write")
        acknowledged = run_and_kill(store, f"{base}/pid", rng, kill_writer_too=True)
        result = inspect_or_error(store)
        if isinstance(result, JournalError):
            torn += 1
            assert result.offset is not None
            result = salvage(store, f"{base}/saved{number}", durability="write").summary
        assert result.records >= acknowledged
        shutil.rmtree(store)
    print(f"{torn} of {ROUNDS} were torn")


def latest_number(store: str) -> int:
    """Return the number of the last large record that was applied."""
    with acquire(store) as ownership:
        recovered = recover(ownership)
        try:
            table = recovered.state.tables.get("events", {})
            return int(table["latest"]["number"]) if table else 0
        finally:
            recovered.close()


def kill_inside_a_large_write(base: str, rng: random.Random, size: int) -> bool:
    """Kill the owner and its writer, check for lost writes, and return whether a record was torn."""
    store = f"{base}/store"
    create_store(store, now_ms=1, retention=INFINITY, durability="write")
    acknowledged = run_and_kill_inside_a_write(store, f"{base}/pid", size, rng.randrange(8))
    result = inspect_or_error(store)
    if isinstance(result, JournalError):
        assert result.refusal == "incomplete_record"
        assert result.path is not None
        assert result.offset is not None
        assert result.last_good_sequence is not None
        assert result.last_good_sequence >= acknowledged
        contents = sorted(Path(store).rglob("*.tay"))[-1].read_bytes()
        assert result.offset < len(contents)
        report = salvage(store, f"{base}/saved", durability="write")
        assert sorted(Path(store).rglob("*.tay"))[-1].read_bytes() == contents
        assert report.last_good_sequence == result.last_good_sequence
        assert report.bytes_behind == len(contents) - result.offset
        assert latest_number(f"{base}/saved") >= acknowledged
        shutil.rmtree(f"{base}/saved")
    else:
        assert latest_number(store) >= acknowledged
    shutil.rmtree(store)
    return isinstance(result, JournalError)


def test_torn_large_write_loses_no_confirmed_records(base: str) -> None:
    seed = random.randrange(1 << 32)
    print(f"seed {seed}")
    rng = random.Random(seed)
    torn = 0
    for number in range(max(ROUNDS, MAX_LARGE_ROUNDS)):
        torn += kill_inside_a_large_write(base, rng, LARGE_BYTES[number % len(LARGE_BYTES)])
        if torn and number + 1 >= ROUNDS:
            break
    assert torn, "None of the kills tore a record."
