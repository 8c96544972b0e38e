"""The ``belay_signal`` commands that Belay suggests work when they are pasted into a shell."""

from __future__ import annotations

import os
import subprocess
from io import StringIO
from typing import Any

import pytest
from django.core.management import call_command
from django.utils import timezone

from django_belay import job
from django_belay.problems import find_problems
from django_belay.records.reports import Report
from django_belay.records.reserved import DISCARDED_SCOPE, DIVERGED_SCOPE
from django_belay.testing import drain
from tests.integration.manual_worker import storage

pytestmark = pytest.mark.django_db(transaction=True)

NAMES = [
    "paid", "two words", "it's \"$HOME\" `id` *!\\n", "größe", "-go", "--format", "--", "-", "-1", " padded ",
    "line\nbreak", "-tab\t'\"\\c%s!1", "no\u00a0break", "\u202eflip", "#x; y", "x" * 400,
]  # fmt: skip


@job(kind="suggested.wait")
def wait(ctx: Any, name: str) -> Any:
    return ctx.wait_signal(name)


def command(*arguments: object) -> str:
    out = StringIO()
    call_command(*arguments, stdout=out)
    return out.getvalue()


def paste(line: str, shell: str) -> None:
    """Run a line in a shell, and call the command with the arguments that the shell gives to manage.py."""
    script = f"python() {{ shift; printf '%s\\0' \"$@\"; }}\n{line}"
    printed = subprocess.run([shell, "-c", script], capture_output=True, check=True).stdout
    command(*map(os.fsdecode, printed.split(b"\0")[:-1]))


@pytest.mark.release
@pytest.mark.parametrize(
    ("shell", "names"),
    [("sh", NAMES), pytest.param("bash", [*NAMES, "end\n\n"], marks=pytest.mark.release)],
    ids=["sh", "bash"],
)
def test_suggested_command_wakes_the_job(shell: str, names: list[str]) -> None:
    handles = {name: wait.enqueue(name) for name in names}
    drain()
    for handle in handles.values():
        lines = command("belay_jobs", "show", handle.id).splitlines()
        [line] = [line for line in lines if "belay_signal send" in line]
        paste(f"{line} 7", shell)
    drain()
    assert [name for name, handle in handles.items() if handle.refresh().state != "succeeded"] == []
    assert {handle.result() for handle in handles.values()} == {7}


@pytest.mark.release
@pytest.mark.parametrize("scope", [DISCARDED_SCOPE, DIVERGED_SCOPE])
def test_suggested_command_ends_the_warning(scope: str) -> None:
    def list_commands() -> list[str]:
        texts = (problem.text.partition("run: belay_signal")[2] for problem in find_problems())
        return [f"python manage.py belay_signal{text}" for text in texts if text]

    report = 3 if scope == DISCARDED_SCOPE else {"job": 1, "text": Report(True, "Look.").encode()}
    for name in NAMES:
        storage().put_signal(scope, name, report, now=timezone.now())
    commands = list_commands()
    assert len(commands) == len(NAMES)
    for line in commands:
        paste(line, "sh")
    assert list_commands() == []
