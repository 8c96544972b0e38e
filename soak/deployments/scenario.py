"""Deploy each release as the manual says, while orders are in every stage. Import this after Django is set up."""

from __future__ import annotations

import json
import os
import random
import shlex
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

from django_belay import JobHandle, client
from django_belay.contract.state import INCOMPLETE, State
from django_belay.db import storage_for_client
from soak.deployments import jobs
from soak.deployments.bank import Bank
from soak.deployments.releases import RELEASES
from soak.workers import ROOT, WorkerPool

MANAGE = (sys.executable, "-m", "django")
#: The queue of the jobs that only the previous release can finish.
PREVIOUS = "previous"
OVERLAP_S = 1.5
TIMEOUT_S = 180


class Scenario:
    """The orders and the deployments of one run.

    Attributes:
        frozen: The IDs of the jobs that were ever seen frozen.
        moved: The number of jobs that a worker of the previous release had to finish.
        verdicts: Whether ``belay_replay --unfinished`` accepted each release before it was deployed.
    """

    def __init__(self, bank: Bank, directory: Path, stack: ExitStack, *, batch: int) -> None:
        self._bank, self._directory, self._stack = bank, directory, stack
        self._batch = batch
        self.orders: list[JobHandle] = []
        self.frozen: set[int] = set()
        self.moved = 0
        self.verdicts: dict[int, bool] = {}

    def run(self) -> None:
        worker = self._start_worker(0)
        for release in range(1, len(RELEASES)):
            worker = self._deploy(release, worker)
            if RELEASES[release].is_bad:
                self._wait_until_mismatched_jobs_stop(release)
            else:
                self._resume(release)
            states = Counter(handle.refresh().state for handle in self.orders)
            print(f"Release {release}, {RELEASES[release].change}: {dict(states)}", flush=True)
        self._wait("the last orders", lambda: not self._list(*INCOMPLETE - {"paused"}))

    def _deploy(self, release: int, old: WorkerPool) -> WorkerPool:
        """Replace the worker while some orders are packed, some wait for the bank and some are just arriving."""
        self._place_orders(until_charged=True)
        self.verdicts[release] = not self._count_mismatched(release)
        self._bank.is_answering.clear()
        self._place_orders(until_charged=True)
        new = self._start_worker(release)
        self._place_orders()
        time.sleep(OVERLAP_S)
        if release % 2:
            old.kill_all()
        else:
            old.stop()
        self._bank.is_answering.set()
        return new

    def _resume(self, release: int) -> None:
        """Resume the frozen jobs. Those that freeze again get a worker of the release that recorded their steps."""
        self._manage(release, "belay_jobs", "unfreeze", "--mismatched")
        self._wait_until_mismatched_jobs_stop(release)
        self._manage(release, "belay_jobs", "unfreeze", "--mismatched")
        self._wait_until_mismatched_jobs_stop(release)
        if frozen := self._list("paused"):
            self.moved += len(frozen)
            self._manage(release, "belay_jobs", "move", "--mismatched", "--to-queue", PREVIOUS)
            self._manage(release, "belay_jobs", "unfreeze", "--mismatched")
            worker = self._start_worker(release - 1, PREVIOUS)
            self._wait("the previous release's jobs", lambda: not self._list(*INCOMPLETE, queue=PREVIOUS))
            worker.stop()

    def _wait_until_mismatched_jobs_stop(self, release: int) -> None:
        def have_stopped() -> bool:
            frozen = {handle.id for handle in self._list("paused")}
            self.frozen |= frozen
            return not self._list("running") and self._count_mismatched(release) <= len(frozen)

        self._wait("the mismatched jobs to stop", have_stopped)

    def _place_orders(self, *, until_charged: bool = False) -> None:
        numbers = range(len(self.orders), len(self.orders) + self._batch)
        self.orders += [(jobs.abuy if number % 2 else jobs.buy).enqueue(number) for number in numbers]
        if until_charged:
            self._wait("charges", lambda: set(numbers) <= set(self._bank.list_orders("charge")))

    def _start_worker(self, release: int, queue: str = "default") -> WorkerPool:
        def list_processes() -> set[str]:
            return {row.incarnation for row in storage_for_client().storage.list_nodes()}

        known = list_processes()
        worker = WorkerPool(
            shlex.join([*MANAGE, "belay_worker"]),
            1,
            environment={"SOAK_RELEASE": str(release), "SOAK_QUEUE": queue},
            logs=self._directory,
            rng=random.Random(),
            skew_s=0,
        )
        self._stack.callback(_stop, worker)
        self._wait("a worker", lambda: bool(list_processes() - known))
        return worker

    def _count_mismatched(self, release: int) -> int:
        report = json.loads(self._manage(release, "belay_replay", "--unfinished", "--format", "json"))
        return int(report["mismatched"])

    def _manage(self, release: int, *arguments: str) -> str:
        environment = {**os.environ, "SOAK_RELEASE": str(release)}
        done = subprocess.run(
            [*MANAGE, *arguments], cwd=ROOT, env=environment, capture_output=True, text=True
        )
        if done.returncode not in (0, 3):
            raise RuntimeError(f"{shlex.join(arguments)} failed: {done.stderr}")
        return done.stdout

    def _list(self, *states: State, queue: str | None = None) -> list[JobHandle]:
        return list(client.list_jobs(states=states, queue=queue, limit=1000))

    def _wait(self, what: str, condition: Callable[[], bool]) -> None:
        deadline = time.monotonic() + TIMEOUT_S
        while not condition():
            if time.monotonic() > deadline:
                raise RuntimeError(f"Timed out waiting for {what}. Use --keep to save the workers' log.")
            time.sleep(0.5)


def _stop(worker: WorkerPool) -> None:
    """Stop a worker unless it has exited, because its process group's ID may have been reused since."""
    if worker.is_alive:
        worker.stop()
