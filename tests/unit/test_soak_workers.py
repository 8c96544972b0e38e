"""Tests for the soak test's worker management."""

from __future__ import annotations

import os
import random
from pathlib import Path

import pytest

from soak.workers import WorkerPool, split_commands


def test_exited_process_groups_are_not_killed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """An unrelated process may have reused the group's ID."""
    workers = WorkerPool("true", 1, environment={}, logs=tmp_path, rng=random.Random(1), skew_s=0)
    while workers.starts < 3:
        workers.restart_exited()
    killed: list[int] = []
    kill_group = os.killpg

    def record_kill(group: int, number: int) -> None:
        killed.append(group)
        kill_group(group, number)

    monkeypatch.setattr(os, "killpg", record_kill)
    workers.kill_all()
    assert len(killed) == 1


def test_semicolons_separate_worker_commands() -> None:
    """Each worker needs its own command, because killing a shared wrapper would leave a worker running."""
    assert split_commands("mix run worker.exs") == [["mix", "run", "worker.exs"]]
    assert split_commands("mix run 'a;b' ; python -m soak.worker --queue flow;") == [
        ["mix", "run", "a;b"],
        ["python", "-m", "soak.worker", "--queue", "flow"],
    ]
