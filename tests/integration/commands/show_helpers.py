"""Helpers that ``test_show.py`` shares with other test modules."""

from __future__ import annotations

import re
import shlex

from tests.integration.commands.jobs_helpers import command


def show(job_id: int) -> str:
    return command("belay_jobs", "show", job_id)


def list_commands(text: str) -> list[list[str]]:
    return [shlex.split(line) for line in re.findall(r"^  python manage\.py (.*)", text, re.M)]
