"""The soak's crew kills what it started, and nothing else."""

from __future__ import annotations

import os
import random
from pathlib import Path

import pytest

from soak.workers import Crew, split


def test_a_group_that_has_ended_is_killed_no_more(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """After some thousand processes its number is another's."""
    crew = Crew("true", 1, environment={}, logs=tmp_path, chance=random.Random(1), skew_s=0)
    while crew.starts < 3:
        crew.tend()
    killed: list[int] = []
    kill_group = os.killpg

    def note(group: int, number: int) -> None:
        killed.append(group)
        kill_group(group, number)

    monkeypatch.setattr(os, "killpg", note)
    crew.kill_all()
    assert len(killed) == 1


def test_workers_of_two_sdks_are_two_commands() -> None:
    """One command that starts both would leave one behind each time it is killed."""
    assert split("mix run worker.exs") == [["mix", "run", "worker.exs"]]
    assert split("mix run 'a;b' ; python -m soak.worker --queue flow;") == [
        ["mix", "run", "a;b"],
        ["python", "-m", "soak.worker", "--queue", "flow"],
    ]
