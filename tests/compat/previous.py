"""Take an earlier release from the Git history, and run a project on it."""

import subprocess
from pathlib import Path
from unittest import mock

from tests.integration.workers import stop_owner
from tests.prerequisites import ROOT
from tests.projects.project import Project

#: The releases whose code starts jobs for the current code to finish.
COMMITS = {"1.4": "87eee06d", "1.5": "c87bd52d"}


class MissingCommit(Exception):
    """The clone is shallow, or is not a Git repository."""


def extract(commit: str, directory: Path) -> Path:
    """Write the package of a commit into a directory, and return the directory."""
    command = ["git", "archive", commit, "django_belay"]
    archive = subprocess.run(command, cwd=ROOT, capture_output=True)
    if archive.returncode:
        raise MissingCommit(f"The Git history lacks {commit}.")
    directory.mkdir(parents=True, exist_ok=True)
    subprocess.run(["tar", "-x"], input=archive.stdout, cwd=directory, check=True)
    return directory


def run(project: Project, source: Path, code: str) -> str:
    """Run a line of code on a release, and return its log. On the journal, that release has its own owner."""
    code = f"from shop.jobs import *; {code}; print(client.__file__)"
    with mock.patch.dict(project.environment, PYTHONPATH=str(source)):
        output = project.manage("shell", "-v0", "-c", code)
    assert output.stdout.startswith(str(source))
    if project.storage == "journal":
        stop_owner(project.path / "journal")
    return output.stderr
