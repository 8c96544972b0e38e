"""System calls that differ on musl and macOS, simulated on Linux."""

import ctypes
import errno
import fcntl
import os
import sys
from pathlib import Path

import pytest

from django_belay._platform import files
from django_belay.storage import journal
from django_belay.storage.journal.files import writer_process

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="simulates other platforms on Linux")
F_FULLFSYNC = 51


class Musl(ctypes.CDLL):
    def __getitem__(self, name):
        if name == "renameat2":
            raise AttributeError("Symbol not found: renameat2")
        return super().__getitem__(name)


@pytest.fixture
def directory(tmp_path):
    fd = os.open(tmp_path, os.O_RDONLY)
    yield fd
    os.close(fd)


@pytest.mark.parametrize("create", [Path.touch, Path.mkdir])
def test_rename_without_renameat2_never_replaces(tmp_path, directory, monkeypatch, create):
    monkeypatch.setattr(ctypes, "CDLL", Musl)
    create(tmp_path / "old")
    create(tmp_path / "taken")
    with pytest.raises(FileExistsError):
        files.rename_noreplace(directory, "old", directory, "taken")
    files.rename_noreplace(directory, "old", directory, "new")
    assert sorted(os.listdir(tmp_path)) == ["new", "taken"]


def test_rename_without_renameat2_on_an_unknown_architecture(directory, monkeypatch):
    monkeypatch.setattr(ctypes, "CDLL", Musl)
    monkeypatch.setattr(os, "uname", lambda: os.uname_result(("Linux", "", "", "", "vax")))
    with pytest.raises(OSError, match=r"no renameat2.*vax"):
        files.rename_noreplace(directory, "old", directory, "new")


@pytest.mark.parametrize(
    ("failure", "expected"),
    [(None, [F_FULLFSYNC]), (errno.ENOTSUP, [F_FULLFSYNC, "fsync"]), (errno.EIO, [F_FULLFSYNC, "EIO"])],
)
def test_append_uses_fullfsync(tmp_path, monkeypatch, failure, expected):
    calls = []

    def control(fd, command):
        calls.append(command)
        if failure:
            raise OSError(failure, os.strerror(failure))

    monkeypatch.setattr(fcntl, "F_FULLFSYNC", F_FULLFSYNC, raising=False)
    monkeypatch.setattr(fcntl, "fcntl", control)
    monkeypatch.setattr(os, "fsync", lambda fd: calls.append("fsync"))
    with (tmp_path / "segment").open("w+b") as file:
        try:
            writer_process.append(file.fileno(), 0, b"data", [4], sync=True)
        except OSError as error:
            calls.append(errno.errorcode[error.errno])
    assert calls == expected


def test_every_sync_goes_through_one_function():
    sources = Path(journal.__file__).parent.rglob("*.py")
    assert sum(path.read_text().count("os.fsync(") for path in sources) == 0
