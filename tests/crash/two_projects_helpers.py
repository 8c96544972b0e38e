"""Helpers that ``test_two_projects.py`` shares with other test modules."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

from django_belay.storage.journal.rpc.directory import JournalDirectory
from tests.prerequisites import ROOT

SETTINGS = """
from django_belay.databases import with_belay_index
SECRET_KEY = "of {name}"
USE_TZ = True
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
INSTALLED_APPS = ["django_belay"]
DATABASE_ROUTERS = ["django_belay.routers.BelayRouter"]
DATABASES = with_belay_index(
    {{"default": {{"ENGINE": "django.db.backends.sqlite3", "NAME": {database!r}}}}}, {directory!r}
)
BELAY = {{
    "STORAGE": {{
        "BACKEND": "django_belay.storage.journal",
        "OPTIONS": {{"directory": {directory!r}, "durability": {durability!r}, "validated_filesystem": True}},
    }},
}}
"""
ENQUEUE = """
import json, os, sys
import django
django.setup()
from django_belay import enqueue_job, list_jobs
mine = [enqueue_job("kind-of-" + os.environ["DJANGO_SETTINGS_MODULE"], {"n": n}).id for n in range(20)]
print(json.dumps([mine, sorted(handle.id for handle in list_jobs(limit=100))]))
"""


class Projects:
    """Two projects with separate databases and a shared journal."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self.journal_dir = JournalDirectory(folder / "belay")
        for name in ("first", "second"):
            self.write_settings(name)

    def write_settings(self, name: str, *, durability: str = "write") -> None:
        (self._folder / f"{name}.py").write_text(
            SETTINGS.format(
                name=name,
                database=str(self._folder / f"{name}.sqlite3"),
                directory=str(self.journal_dir.directory),
                durability=durability,
            )
        )

    def enqueue(self, name: str) -> subprocess.Popen[str]:
        """Start a process that enqueues 20 jobs, then prints their IDs and the IDs of all jobs."""
        environment = {
            **os.environ,
            "DJANGO_SETTINGS_MODULE": name,
            "PYTHONPATH": os.pathsep.join([str(self._folder), str(ROOT)]),
        }
        return subprocess.Popen(
            [sys.executable, "-c", ENQUEUE], cwd=self._folder, env=environment, text=True,
            stdout=subprocess.PIPE, stderr=subprocess.PIPE,
        )  # fmt: skip
