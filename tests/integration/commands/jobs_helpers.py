"""Helpers that ``test_jobs.py`` shares with other test modules."""

from __future__ import annotations

import json
import os
from io import StringIO
from typing import Any

import pytest
from django.core.management import call_command


def command(name: str, *args: Any) -> str:
    """Run a command and return its output."""
    out = StringIO()
    call_command(name, *map(str, args), stdout=out)
    return out.getvalue()


def as_json(name: str, *args: Any) -> Any:
    """Run a command with ``--format json`` and return the parsed output."""
    return json.loads(command(name, *args, "--format", "json"))


def run_with_closed_pipe(line: str) -> None:
    """Run a command that writes to a closed pipe, and assert that it exits with the SIGPIPE status."""
    reader, writer = os.pipe()
    os.close(reader)
    with open(writer, "w", buffering=1) as out, pytest.raises(SystemExit) as caught:
        call_command(*line.split(), stdout=out)
    assert caught.value.code == 141
