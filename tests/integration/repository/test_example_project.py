"""Runs the example project's tests and demo from the command line."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from uuid import uuid4

import psutil
import psycopg
import pytest

from django_belay.testing.postgres import PostgresServer
from example_project.codesearch.source import ROOT_VARIABLE
from soak.database import fresh_database
from tests.integration.workers import eventually
from tests.prerequisites import ROOT

pytestmark = pytest.mark.release

TIMEOUT_S = 330  # Longer than the demo's own timeout.
Demo = subprocess.Popen[str]

# Corrupts the saved totals to simulate a bug in the build job.
WRONG_TOTALS = """
CREATE FUNCTION one_too_many() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    NEW.terms := NEW.terms + 1;
    RETURN NEW;
END $$;
CREATE TRIGGER one_too_many BEFORE UPDATE ON codesearch_indexversion
    FOR EACH ROW EXECUTE FUNCTION one_too_many();
"""


@pytest.fixture
def example_url(postgres_server: PostgresServer) -> Iterator[str]:
    """The URL of an empty database."""
    with fresh_database(postgres_server, f"belay_example_{uuid4().hex[:8]}") as database:
        yield database.url


@pytest.fixture(params=[pytest.param("postgres", marks=pytest.mark.release), "journal"])
def example(request: pytest.FixtureRequest, tmp_path: Path) -> dict[str, str]:
    """Environment variables that select each storage backend."""
    environment = {"BELAY_EXAMPLE_VAR": str(tmp_path)}
    if request.param == "postgres":
        environment["DATABASE_URL"] = request.getfixturevalue("example_url")
    return environment


def start(example: dict[str, str], *arguments: str) -> Demo:
    environment = {**os.environ, "BELAY_NO_VENV": "1", "PYTHONUNBUFFERED": "1"}
    for name in ("DATABASE_URL", "DJANGO_SETTINGS_MODULE", "BELAY_TEST_DATABASE_URL"):
        environment.pop(name, None)
    environment.update(example)
    return subprocess.Popen(
        [sys.executable, "-m", "example_project", *arguments],
        cwd=ROOT,
        env=environment,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        # A shell starts background commands with SIGINT ignored, and subprocesses would inherit that.
        preexec_fn=lambda: signal.signal(signal.SIGINT, signal.SIG_DFL),
    )


def finish(process: Demo) -> str:
    try:
        return process.communicate(timeout=TIMEOUT_S)[0]
    finally:
        for leftover in [process, *psutil.Process(process.pid).children()] if process.poll() is None else []:
            leftover.kill()


def read_until(process: Demo, text: str) -> str:
    assert process.stdout is not None
    output = ""
    for line in process.stdout:
        output += line
        if text in line:
            return output
    raise AssertionError(f"{text!r} not found in the output:\n{output}")


def is_running(process: psutil.Process) -> bool:
    # In a container without an init process, exited orphans remain as zombies.
    try:
        return process.is_running() and process.status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("check --storage redis", "--storage must be journal or postgres, got 'redis'."),
        ("check --storage=journal --postgres=embedded", "--postgres cannot be used with --storage journal."),
        ("demo --workers 1", "--workers must be at least 2"),
    ],
)
def test_invalid_options_are_rejected(tmp_path: Path, arguments: str, message: str) -> None:
    process = start({"BELAY_EXAMPLE_VAR": str(tmp_path)}, *arguments.split())
    assert message in finish(process)
    assert process.returncode == 1


def test_example_tests_pass(example: dict[str, str]) -> None:
    process = start(example, "test", "example_project", "--noinput")
    output = finish(process)
    assert process.returncode == 0, output
    assert "Found 0 test" not in output


def test_demo_succeeds_with_short_output(example: dict[str, str]) -> None:
    process = start(example, "demo")
    output = finish(process)
    assert process.returncode == 0, output
    story = (
        r"1\. Index.*kill -9.*Recovered [1-9].*A recount confirms.*2\. Wait.*published index 1.*top search result"
        r".*3\. Edit.*only the 4 changed files.*4\. Summarize.*jobs succeeded and [1-9]\d* stopped"
        r".*All checks passed.*approve index 3"
    )
    assert re.match(story, output, re.S), output
    assert len(output.splitlines()) <= 20, output


def test_demo_fails_if_totals_differ(example_url: str, tmp_path: Path) -> None:
    migrated = start({"DATABASE_URL": example_url}, "migrate", "-v0")
    assert finish(migrated) == ""
    with psycopg.connect(example_url, autocommit=True) as connection:
        connection.execute(WRONG_TOTALS)
    (tmp_path / "some.py").write_text("durable work")
    example = {"DATABASE_URL": example_url, "BELAY_EXAMPLE_VAR": str(tmp_path), ROOT_VARIABLE: str(tmp_path)}
    process = start(example, "demo", "--no-kill")
    output = finish(process)
    assert process.returncode == 1, output
    assert "The totals differ" in output
    assert "2. Wait" not in output


def test_interrupted_demo_leaves_nothing_running(example: dict[str, str]) -> None:
    # Signal handling doesn't depend on the backend, so test one signal with each.
    number, code = (signal.SIGTERM, 143) if "DATABASE_URL" in example else (signal.SIGINT, 130)
    process = start(example, "demo", "--no-kill")
    read_until(process, "1. Index")
    demo = psutil.Process(process.pid)
    # Wait until every supervisor has a worker process and the journal owner has its writer process.
    # The demo's other child is the resource tracker of tqdm's lock.
    eventually(lambda: all(one.children() for one in demo.children() if "django" in one.cmdline()))
    started = demo.children(recursive=True)
    assert len(started) >= 4
    process.send_signal(number)
    output = finish(process)
    assert process.returncode == code, output
    assert "Traceback" not in output
    eventually(lambda: not any(map(is_running, started)), what=started)


def test_worker_processes_have_the_settings_of_their_command(tmp_path: Path) -> None:
    example = {"BELAY_EXAMPLE_VAR": str(tmp_path), "SECRET_KEY": ""}
    assert finish(start(example, "migrate", "-v0")) == ""
    process = start(example, "belay_worker", "--until-empty")
    output = finish(process)
    assert (process.returncode, "SECRET_KEY" in output) == (0, False), output
