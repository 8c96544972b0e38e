"""The jobs that the site's pages enqueue, and one that writes to its database in atomic steps."""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial

from django.db import connection

from django_belay import client, job, step
from django_belay.engine.contexts.sync_context import JobContext
from django_belay.exceptions import SignalTimeout
from soak.driver.rows import CRASH
from soak.worker.effects import record_effect

from .calls import QUEUE
from .models import Write

SCOPE = "soak-web"
web_job = partial(job, queue=QUEUE, max_attempts=25, backoff=[1.0])


def kill_process() -> None:
    os.kill(os.getpid(), signal.SIGKILL)


def kill_after_commit(kill: Callable[[], None] = kill_process) -> None:
    """Kill the process before any ``on_commit()`` callback. django_belay moves its own to the front."""
    commit = connection.commit

    def commit_and_kill() -> None:
        commit()
        kill()

    connection.commit = commit_and_kill


@web_job(kind="Soak.Receipt")
def receipt(token: int) -> None:
    pass


@web_job(kind="Soak.Order")
def order(ctx: JobContext, token: int) -> list[int]:
    """Wait until the run ends, and return the tokens of all signals and messages that have arrived."""
    ctx.wait_signal("close", scope=SCOPE)
    tokens = [sent.payload for sent in client.get(ctx.id).signals() if sent.name.startswith("call")]
    with suppress(SignalTimeout):
        while True:
            tokens.append(ctx.receive(timeout=0).payload)
    return tokens


@web_job(kind="Soak.AtomicStep", queue="features")
def atomic_steps(ctx: JobContext, rounds: int, crashes: bool) -> None:
    """Write a row per step. The first attempt either rolls back a step or is killed right after a commit."""

    def crash() -> None:
        record_effect(ctx.id, CRASH, ctx.attempt)
        kill_process()

    @step(atomic=True)
    def write(number: int) -> None:
        Write.objects.create(job_id=ctx.id, step=f"write {number}", attempt=ctx.attempt)
        time.sleep(0.02)
        if (number, ctx.attempt) == (0, 1) and crashes:
            kill_after_commit(crash)
        if (number, ctx.attempt) == (1, 1):
            raise RuntimeError("Planned rollback.")

    for number in range(rounds):
        write(number)
