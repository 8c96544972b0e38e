"""Test the writer process's appends, signal handling and locking."""

from __future__ import annotations

import errno
import os
import random
import signal
from pathlib import Path

import pytest

from django_belay.exceptions import JournalError
from django_belay.storage.journal.files import writer_process
from django_belay.storage.journal.files.journal import JournalOptions, open_journal
from django_belay.storage.journal.files.tail import cut_at_pages
from django_belay.storage.journal.files.writer import SubprocessWriter

from .history import History

OPTIONS = JournalOptions(durability="write", writer="subprocess", rotation_target_bytes=4096, reserve_bytes=0)


def test_only_single_record_writes_cross_page_boundaries() -> None:
    rng = random.Random(4)
    for _ in range(300):
        offset = rng.randrange(44, 20_000)
        sizes = [rng.choice([28, 100, 333, 4096, 9000]) for _ in range(rng.randrange(1, 40))]
        cuts = cut_at_pages(offset, sizes)
        assert sum(cuts) == sum(sizes)
        ends = set()
        at = offset
        for size in sizes:
            at += size
            ends.add(at)
        at = offset
        for cut in cuts:
            start, at = at, at + cut
            assert at in ends
            crosses = start // 4096 != (at - 1) // 4096
            alone = not any(start < end < at for end in ends)
            assert alone or not crosses


def test_writer_process_ignores_termination_signals(root: str) -> None:
    history = History(seed=1)
    with open_journal(root, OPTIONS) as journal:
        assert isinstance(journal.writer, SubprocessWriter)
        assert os.getsid(journal.writer.pid) != os.getsid(0)
        journal.append([history.draw(journal.state)])
        for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
            os.kill(journal.writer.pid, number)
        assert journal.append([history.draw(journal.state)]) == journal.durable_sequence == 2


@pytest.mark.parametrize("executable", ["/usr/sbin/uwsgi", "", None])
def test_writer_process_starts_from_embedded_python(
    root: str, monkeypatch: pytest.MonkeyPatch, executable: str | None
) -> None:
    monkeypatch.setattr("sys.executable", executable)
    history = History(seed=1)
    with open_journal(root, OPTIONS) as journal:
        assert isinstance(journal.writer, SubprocessWriter)
        assert journal.append([history.draw(journal.state)]) == journal.durable_sequence == 1


def test_writer_process_holds_lock_until_its_socket_closes(root: str) -> None:
    journal = open_journal(root, OPTIONS)
    assert isinstance(journal.writer, SubprocessWriter)
    journal.ownership.lock.close()  # Simulate the owner exiting.
    with pytest.raises(JournalError) as caught:
        open_journal(root, OPTIONS)
    assert caught.value.refusal == "store_busy"
    journal.writer._socket.close()
    open_journal(root, JournalOptions(durability="write", writer="inline", lock_wait_s=20.0)).close()
    journal.writer._process.wait()
    journal.tail.close()
    journal.recovered.close()
    journal.ownership.root.close()


def test_append_rejects_wrong_offset_and_short_write(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    fd = os.open(tmp_path / "f", os.O_RDWR | os.O_CREAT)
    try:
        assert writer_process.append(fd, 0, b"abcdef", [3, 3], sync=True) == 6
        with pytest.raises(writer_process.WriteMismatch):
            writer_process.append(fd, 5, b"x", [1], sync=False)
        monkeypatch.setattr(os, "pwrite", lambda fd, data, offset: len(data) - 1)
        with pytest.raises(OSError) as caught:  # noqa: PT011  # The errno is checked below.
            writer_process.append(fd, 6, b"xyz", [3], sync=False)
        assert caught.value.errno == errno.ENOSPC
    finally:
        os.close(fd)


def test_append_verifies_written_bytes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    fd = os.open(tmp_path / "f", os.O_RDWR | os.O_CREAT)
    real = os.pwrite
    try:
        monkeypatch.setattr(os, "pwrite", lambda fd, data, offset: real(fd, bytes(len(data)), offset))
        with pytest.raises(writer_process.WriteMismatch):
            writer_process.append(fd, 0, b"abc", [3], sync=False)
    finally:
        os.close(fd)


def test_clock_can_go_backward(root: str) -> None:
    history = History(seed=5)
    with open_journal(root, OPTIONS) as journal:
        for step in range(200):
            if step % 10 == 0:
                history.now -= 10_000_000
            journal.append([history.draw(journal.state)])
        count = journal.tail.written.next_sequence
    with open_journal(root, OPTIONS) as journal:
        assert journal.tail.written.next_sequence == count
