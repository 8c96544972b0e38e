"""Tests for the soak test's worker management."""

from __future__ import annotations

import os
import random
from pathlib import Path

import pytest

from soak.workers import WorkerPool, split_commands
from tests.integration.workers import eventually

pytestmark = pytest.mark.merge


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


@pytest.mark.parametrize(("handler", "labels"), [("exit", []), ("", ["Grace period ended"])])
def test_sigterm_is_a_fault_only_if_the_grace_period_ends(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, handler: str, labels: list[str]
) -> None:
    monkeypatch.setattr("soak.workers.SHUTDOWN_GRACE_S", 60 if handler else 0)
    command = f"sh -c 'trap \"{handler}\" TERM; echo $SOAK_WORKER_ID; while :; do sleep 0.02; done'"
    workers = WorkerPool(command, 1, environment={}, logs=tmp_path, rng=random.Random(1), skew_s=0)
    try:
        eventually((tmp_path / "worker-0.log").read_text, what="the worker")
        workers.terminate()
        eventually(lambda: workers.restart_exited() or workers.faults or workers.starts > 1, what="the stop")
        assert [(fault.label, fault.workers) for fault in workers.faults] == [(one, {"1"}) for one in labels]
    finally:
        workers.kill_all()


@pytest.mark.parametrize(("status", "is_fault"), [(75, True), (1, False)])
def test_only_a_deliberate_exit_is_a_fault(tmp_path: Path, status: int, is_fault: bool) -> None:
    workers = WorkerPool(
        f"sh -c 'exit {status}'", 1, environment={}, logs=tmp_path, rng=random.Random(1), skew_s=0
    )
    while workers.starts < 2:
        workers.restart_exited()
    assert [fault.workers for fault in workers.faults] == ([{"1"}] if is_fault else [])
    workers.kill_all()


def test_every_kill_of_a_worker_without_a_supervisor_is_a_fault(tmp_path: Path) -> None:
    workers = WorkerPool("sleep 60", 1, environment={}, logs=tmp_path, rng=random.Random(1), skew_s=0)
    try:
        assert {workers.kill() for _ in range(20)} == {"Whole worker killed"}
    finally:
        workers.kill_all()


def test_semicolons_separate_worker_commands() -> None:
    """Each worker needs its own command, because killing a shared wrapper would leave a worker running."""
    assert split_commands("mix run worker.exs") == [["mix", "run", "worker.exs"]]
    assert split_commands("mix run 'a;b' ; python -m soak.worker --queue flow;") == [
        ["mix", "run", "a;b"],
        ["python", "-m", "soak.worker", "--queue", "flow"],
    ]
