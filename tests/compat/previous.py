"""The files of an earlier release, from the Git history."""

import subprocess
from pathlib import Path

from tests.prerequisites import ROOT


class MissingCommit(Exception):
    """The clone is shallow, or is not a Git repository."""


def extract(commit: str, directory: Path, *paths: str) -> Path:
    """Write some paths of a commit, by default the package, into a directory, and return the directory."""
    command = ["git", "archive", commit, *(paths or ["django_belay"])]
    archive = subprocess.run(command, cwd=ROOT, capture_output=True)
    if archive.returncode:
        raise MissingCommit(f"The Git history lacks {commit}.")
    directory.mkdir(parents=True, exist_ok=True)
    subprocess.run(["tar", "-x"], input=archive.stdout, cwd=directory, check=True)
    return directory
