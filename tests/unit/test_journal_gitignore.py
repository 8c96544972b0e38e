"""A journal directory keeps itself out of Git, and hides nothing else."""

import subprocess
from pathlib import Path

import pytest

from django_belay.storage.journal.rpc.directory import JournalDirectory

FILES = ("store/CURRENT", "store.old/CURRENT", "run/owner.log", "index.sqlite3-wal", "history.sqlite3")


def write(directory: Path, *names: str) -> None:
    for name in names:
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_text("data")


@pytest.mark.parametrize(
    ("name", "before", "after", "visible"),
    [
        ("new", (), (*FILES, "backup/CURRENT"), []),
        ("existing", FILES, ("backup/CURRENT",), []),
        ("db.sqlite3.belay", (*FILES, "backup/CURRENT"), (), []),
        ("shared", ("app/store/models.py",), (*FILES, "database.id"), ["shared/app/store/models.py"]),
    ],
)
def test_git_sees_only_other_files(
    tmp_path: Path, name: str, before: tuple[str, ...], after: tuple[str, ...], visible: list[str]
) -> None:
    subprocess.run(["git", "init", "-q"], cwd=tmp_path, check=True)
    write(tmp_path / name, *before)
    JournalDirectory(tmp_path / name).prepare()
    write(tmp_path / name, *after)
    command = ["git", "ls-files", "--others", "--exclude-per-directory=.gitignore"]
    assert subprocess.check_output(command, cwd=tmp_path, text=True).split() == visible


def test_existing_gitignore_is_kept(tmp_path: Path) -> None:
    write(tmp_path, ".gitignore")
    JournalDirectory(tmp_path).prepare()
    assert (tmp_path / ".gitignore").read_text() == "data"
