"""Helpers that ``test_command.py`` shares with other test modules."""

from __future__ import annotations

import errno
import io
import json
from typing import Any

from django.core.management import call_command

from django_belay.storage.journal.files import failpoints


def run(*args: str) -> str:
    out = io.StringIO()
    call_command("belay_journal", *args, stdout=out)
    return out.getvalue()


def run_json(*args: str) -> tuple[int, dict[str, Any]]:
    out = io.StringIO()
    code = 0
    try:
        call_command("belay_journal", *args, "--format", "json", stdout=out)
    except SystemExit as error:
        code = int(error.code or 0)
    return code, json.loads(out.getvalue())


def init(base: str, name: str = "store") -> str:
    path = f"{base}/{name}"
    code, report = run_json("init", path, "--durability", "write")
    assert (code, report["ok"]) == (0, True)
    return path


class FullDisk:
    """A failpoint handler that raises ENOSPC at the given failpoint."""

    def __init__(self, point: str) -> None:
        self.point = point

    def before(self, name: str) -> None:
        if name == self.point:
            raise OSError(errno.ENOSPC, "No space left on device")

    def after(self, step: failpoints.FileOperation) -> None:
        return
