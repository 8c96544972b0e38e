"""Test how ``belay_journal`` explains a path that cannot be opened as a store."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.prerequisites import ROOT

from .command_helpers import init, run_json

NOBODY = 65534
# The first commands load everything before privileges are dropped, because the user "nobody" may be
# unable to read the Python installation or the checkout.
AS_NOBODY = f"""
import io, json, os, sys, tempfile, django
from django.conf import settings
settings.configure(INSTALLED_APPS=["django_belay"])
django.setup()
from django.core.management import CommandError, call_command
def run(*args):
    out = io.StringIO()
    try:
        call_command("belay_journal", *args, "--format", "json", stdout=out)
    except SystemExit as error:
        return [error.code, json.loads(out.getvalue())]
    return [0, json.loads(out.getvalue())]
with tempfile.TemporaryDirectory() as scratch:
    store = os.path.join(os.path.realpath(scratch), "store")
    run("verify", store), run("init", store, "--durability", "write"), run("verify", store)
if os.geteuid() == 0:
    os.setgroups([])
    os.setgid({NOBODY})
    os.setuid({NOBODY})
print(json.dumps([run(*args.split("|")) for args in sys.argv[1:]]))
"""


@pytest.fixture
def base() -> Iterator[str]:
    """A temporary directory that other users can traverse, unlike pytest's tmp_path."""
    path = os.path.realpath(tempfile.mkdtemp(prefix="belay-misplaced-"))
    os.chmod(path, 0o755)
    yield path
    for folder, _, _ in os.walk(path):
        os.chmod(folder, 0o755)
    shutil.rmtree(path)


def as_nobody(*commands: str) -> list[tuple[int, dict[str, Any]]]:
    process = subprocess.run(
        [sys.executable, "-c", AS_NOBODY, *commands],
        cwd=ROOT,
        env={**os.environ, "PYTHONPATH": str(ROOT)},
        capture_output=True,
        text=True,
        check=False,
    )
    assert process.returncode == 0, process.stderr
    return [(code, report) for code, report in json.loads(process.stdout)]


def create_path(base: str, case: str) -> str:
    path = Path(base, "target")
    if case == "missing":
        return f"{base}/target/store"
    if case == "file":
        path.write_bytes(b"12")
        return str(path)
    if case in ("above", "inside", "segment"):
        init(str(base), "target/store")
        return str(
            path
            if case == "above"
            else next(path.glob("store/epochs/e-*/segments" + "/*.tay" * (case == "segment")))
        )
    names = {
        "empty": (),
        "git": (".git/HEAD", "README.md"),
        "postgres": ("PG_VERSION", "base/1/pg_filenode.map"),
        "other": ("a", "b", "c", "d", "e"),
        "v1 with lock": ("STORE", "segments/00000000000000000001.tay", ".tay-owner.lock"),
        "v1 without lock": ("STORE", "segments/00000000000000000001.tay"),
        "lock alone": (".tay-owner.lock",),
        "lock and stage": (".tay-owner.lock", f".tay-v2-marker-{'0' * 32}.tmp"),
        "lock among others": (".tay-owner.lock", "README.md"),
    }[case]
    path.mkdir()
    for name in names:
        (path / name).parent.mkdir(parents=True, exist_ok=True)
        (path / name).touch()
    return str(path)


MISSING = "existing_root_or_lock_missing"
USE_ROOT = "Use a directory that contains STORE-V2"
CASES = [
    ("missing", MISSING, "no such directory (the nearest existing parent is {base})", "`belay_journal init`"),
    ("file", "enotdir", "a 2-byte file, not a directory", USE_ROOT),
    ("empty", MISSING, "an empty directory", "`belay_journal init {base}/target --use-empty`"),
    ("git", MISSING, "a git checkout (.git, README.md)", USE_ROOT),
    ("postgres", MISSING, "a PostgreSQL data directory (PG_VERSION, base)", USE_ROOT),
    ("other", MISSING, "a directory of unrelated files (a, b, c, d, …)", USE_ROOT),
    ("above", MISSING, "the parent directory of a store", "Use {base}/target/store"),
    ("inside", MISSING, "a subdirectory of a store", "Use {base}/target/store"),
    ("segment", "enotdir", "a 44-byte file inside a store", "Use {base}/target/store"),
    ("v1 with lock", "store_v1_unsupported", "the Store v1 format", "migrate it with Tay 1.4.x first"),
    ("v1 without lock", MISSING, "the Store v1 format", "migrate it with Tay 1.4.x first"),
    ("lock alone", "initialization_required", "left by an interrupted `init`", "--use-empty"),
    ("lock and stage", "initialization_required", "left by an interrupted `init`", "--use-empty"),
    ("lock among others", "initialization_required", "(.tay-owner.lock, README.md)", USE_ROOT),
]


@pytest.mark.parametrize(("case", "name", "description", "advice"), CASES, ids=[case[0] for case in CASES])
def test_error_describes_path_that_is_not_a_store(
    base: str, case: str, name: str, description: str, advice: str
) -> None:
    path = create_path(base, case)
    write = ("--durability", "write")
    for args in (
        ("inspect", path),
        ("verify", path),
        ("compact", path, *write),
        ("salvage", path, f"{base}/new", *write),
        ("backup", path, f"{base}/new", f"{base}/new.json", *write),
    ):
        code, report = run_json(*args)
        assert (code, report["ok"]) == (1, False)
        if args[0] != "backup":  # Backup runs fewer checks, so its error codes differ.
            assert report["refusal"] == name
        assert description.format(base=base) in report["details"][0]
        assert advice.format(base=base) in report["message"]
        assert not os.path.exists(f"{base}/new")


@pytest.mark.parametrize(
    ("case", "name", "description"),
    [
        ("file", "enotdir", "a 2-byte file"),
        ("empty", "already_initialized", "an empty directory"),
        ("git", "already_initialized", "a git checkout"),
        ("above", "already_initialized", "the parent directory of a store"),
        ("v1 with lock", "already_initialized", "the Store v1 format"),
        ("lock alone", "already_initialized", "left by an interrupted `init`"),
    ],
)
def test_init_describes_existing_path(base: str, case: str, name: str, description: str) -> None:
    code, report = run_json("init", create_path(base, case), "--durability", "write")
    assert (code, report["refusal"]) == (1, name)
    assert description in report["details"][0]


def test_init_reports_existing_store(base: str) -> None:
    code, report = run_json("init", init(base), "--durability", "write")
    assert (code, report["refusal"], report["details"]) == (1, "already_initialized", ["a store"])
    assert "Nothing was changed" in report["message"]


def test_missing_lock_file_is_reported(base: str) -> None:
    path = init(base)
    os.unlink(f"{path}/.tay-owner.lock")
    code, report = run_json("verify", path)
    assert (code, report["refusal"], report["details"]) == (
        1,
        MISSING,
        ["a store without its .tay-owner.lock file"],
    )


def test_symlink_in_path_is_reported(base: str) -> None:
    path = init(base)
    os.symlink(base, f"{base}/link")
    code, report = run_json("verify", f"{base}/link/store")
    assert (code, report["kind"]) == (1, "ownership_unavailable")
    assert f"a symbolic link at {base}/link (" in report["message"]
    assert f"use the real path {path}" in report["message"]


@pytest.mark.parametrize("action", ["backup", "restore"])
@pytest.mark.parametrize("linked", ["copy", "copy.json"])
def test_symlink_in_the_destination_is_reported(base: str, action: str, linked: str) -> None:
    source, options = init(base), ["--durability", "write"]
    if action == "restore":
        assert run_json("backup", source, f"{base}/backup", f"{base}/backup.json", *options)[0] == 0
        source, options = f"{base}/backup", [*options, "--verify", f"{base}/backup.json"]
    os.symlink(base, f"{base}/link")
    paths = [f"{base}/link/{name}" if name == linked else f"{base}/{name}" for name in ("copy", "copy.json")]
    code, report = run_json(action, source, *paths, *options)
    assert code == 1
    assert f"a symbolic link at {base}/link (" in report["message"]
    assert f"use the real path {base}." in report["message"]


def test_control_characters_in_file_names_are_escaped(base: str) -> None:
    (Path(base) / "\x1b[31mred\udcff").mkdir()
    _, report = run_json("verify", base)
    assert r"\x1b[31mred\udcff" in report["message"]
    assert report["message"].isascii()
    assert "\x1b" not in report["message"]


@pytest.mark.release
def test_permission_error_reports_path_owner_and_mode(base: str) -> None:
    store, hidden = init(base), init(base, "hidden/store")
    os.chmod(f"{base}/hidden", 0o700 if os.geteuid() == 0 else 0)
    os.chmod(store, 0o755)
    os.chmod(f"{store}/.tay-owner.lock", 0o600 if os.geteuid() == 0 else 0)
    (denied_lock, denied_root, denied_init) = as_nobody(
        f"verify|{store}", f"verify|{hidden}", f"init|{base}/hidden/new|--durability|write"
    )
    for (code, report), path in (
        (denied_lock, f"{store}/.tay-owner.lock"),
        (denied_root, f"{base}/hidden"),
        (denied_init, f"{base}/hidden"),
    ):
        assert (code, report["refusal"]) == (1, "eacces")
        assert f"cannot read ({path}, owned by user {os.geteuid()} with mode" in report["message"]
        assert "as the user that runs the workers" in report["message"]


@pytest.mark.release
def test_unreadable_file_is_not_reported_as_corrupt(base: str) -> None:
    commands, paths = [], []
    for number, name in enumerate(
        ["STORE-V2", "CURRENT", "epochs/e-*/MANIFEST", "epochs/e-*/segments/*.tay"]
    ):
        store = Path(init(base, f"store{number}"))
        make_readable(store)
        path = next(store.glob(name))
        path.chmod(0o600 if os.geteuid() == 0 else 0)
        commands += [f"verify|{store}", f"salvage|{store}|{base}/saved{number}|--durability|write"]
        paths += [path, path]
    for (code, report), path in zip(as_nobody(*commands), paths, strict=True):
        assert (code, report["refusal"], report["kind"], report["path"]) == (1, "eacces", "io", str(path))
        assert "cannot read" in report["message"]


@pytest.mark.release
def test_ancestor_directories_need_only_execute_permission(base: str) -> None:
    """Home directories are often execute-only. Only the store and its parent need to be readable."""
    is_root = os.geteuid() == 0
    store = Path(init(base, "home/shop/store"))
    make_readable(store)
    if is_root:
        os.chown(store.parent, NOBODY, NOBODY)
    os.chmod(f"{base}/home", 0o711 if is_root else 0o311)
    results = as_nobody(f"verify|{store}", f"init|{base}/home/shop/more/new|--durability|write")
    assert [(code, report["ok"]) for code, report in results] == [(0, True), (0, True)], results


def make_readable(store: Path) -> None:
    for path in (store, *store.rglob("*")):
        path.chmod(0o755 if path.is_dir() else 0o644)
