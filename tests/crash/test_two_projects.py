"""Two Django projects that are configured with the same journal directory."""

from __future__ import annotations

import json
import os
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from .two_projects_helpers import Projects
from .waiting import wait_until


@pytest.fixture
def projects(tmp_path: Path) -> Iterator[Projects]:
    projects = Projects(tmp_path)
    yield projects
    if (pid := projects.journal_dir.find_owner()) is not None:
        os.kill(pid, signal.SIGTERM)
        wait_until(lambda: not projects.journal_dir.has_owner())


def read_job_ids(process: subprocess.Popen[str]) -> tuple[list[int], list[int]]:
    out, errors = process.communicate(timeout=60)
    assert process.returncode == 0, errors
    enqueued, listed = json.loads(out)
    return enqueued, listed


def test_projects_share_one_owner_and_store(projects: Projects) -> None:
    both = [projects.enqueue("first"), projects.enqueue("second")]  # Either may start the owner.
    ids = [job_id for process in both for job_id in read_job_ids(process)[0]]
    assert len(set(ids)) == 40
    owner = projects.journal_dir.find_owner()
    enqueued, listed = read_job_ids(projects.enqueue("second"))
    assert listed == sorted([*ids, *enqueued])
    assert projects.journal_dir.find_owner() == owner
    assert projects.journal_dir.log.read_text().count("owns the journal") <= 1


def test_durability_mismatch_between_projects_is_reported(projects: Projects) -> None:
    read_job_ids(projects.enqueue("first"))
    projects.write_settings("second", durability="sync")
    rejected = projects.enqueue("second")
    errors = rejected.communicate(timeout=60)[1]
    assert rejected.returncode == 1
    pid = projects.journal_dir.find_owner()
    assert errors.splitlines()[-1] == (
        "django_belay.exceptions.Unavailable: The owner of the journal at "
        f"{projects.journal_dir.directory} (process {pid}) cannot be used: the client "
        "requires durability 'sync', but the owner uses 'write', which confirms writes before they are "
        "synced to disk. Use the same settings in all processes that share the journal, then stop process "
        f"{pid} so that a new owner starts with those settings. The insert_marked() request was not sent."
    )
