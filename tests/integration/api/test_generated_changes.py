"""The data and the deployment change between the runs of generated jobs.

A job whose work differs from that of plain Python is frozen, failed or reported. A deterministic job never is.
That holds whether its runs park or wait in place.
"""

import os
import random
from collections import Counter
from concurrent.futures import Future
from contextlib import suppress
from contextvars import Context
from functools import partial
from unittest import mock

import pytest
from django.contrib.auth.models import Group
from django.core.mail import EmailMessage

from django_belay import client, step
from django_belay.exceptions import StepMismatch
from django_belay.testing import _drain, drain
from tests.integration.api import programs
from tests.integration.api.programs import deploy, do, done, fail_once, finish

pytestmark = pytest.mark.release

clock = programs.clock

SEEDS = range(int(os.environ.get("BELAY_TEST_PROGRAMS", "80")))
CALLS = ["step", "instance", "queryset", "email", "enqueue", "call", "spawn", "message"]
PAUSES = ["sleep", "signal", "retry"]


def generate(rng, depth=1):
    """Return statements, each with its kind, the value that it reads, and its body."""
    block = []
    for _ in range(rng.randint(3, 5) if depth else 2):
        kind = rng.choice([*CALLS, *PAUSES, *(["guard", "if", "if", "loop", "backlog"] if depth else [])])
        body = generate(rng, 0) if kind == "if" else rng.choice(CALLS)
        block.append((kind, rng.choice(["constant", "constant", "data", "release"]), body))
    return [*block, ("step", "data", None)] if depth else block


class Plain:
    """Runs a program without a job. Each pause changes the data or deploys a release."""

    def __init__(self, seed):
        self.seed, self.work = seed, []
        self.values = {"constant": 1, "data": 1, "release": 1}

    def run(self, block, prefix=""):
        for number, (kind, source, body) in enumerate(block):
            path, value = f"{prefix}{number}", self.read(source)
            if kind in CALLS:
                self.call(kind, path, f"{path}={value}")
            elif kind in PAUSES:
                self.call("step", path, path)  # Otherwise, skipping the pause would be polling.
                self.pause(kind, path)
            elif kind == "loop":
                for item in range(value, 3):
                    self.call(body, f"{path}.{item}", f"{path}={item}")
            elif kind == "backlog":
                for what in self.list_pending(path):
                    if what.endswith("b"):
                        # A retry repeats the enqueues since the last step or wait.
                        if body in ("enqueue", "message"):
                            self.call("step", path, path)
                        self.pause("retry", path)
                    self.call(body, what, what)
            elif kind == "if" and value % 2:
                self.run(body, f"{path}.")
            elif kind == "guard" and value == 2:
                return

    def read(self, source):
        return self.values[source]

    def list_pending(self, path):
        return [path + item for item in "ab" if path + item not in self.work]

    def call(self, kind, path, what):
        self.work.append(what)

    def pause(self, kind, path):
        rng = random.Random(f"{self.seed} {path}")
        self.values[rng.choice(["data", "release"])] = rng.choice([0, 2])


@step(ignore_args=["what"])
def process(item, what):
    done.append(what)


def receive(ctx):
    while True:
        do(ctx.receive().payload)


class Durable(Plain):
    """Runs a program as a job. Each pause also renames its child job and moves that to another queue."""

    def __init__(self, seed, is_deterministic):
        super().__init__(seed)
        self.is_deterministic, self.paused, self.kinds = is_deterministic, set(), []
        self.work = done
        self.inbox = deploy(receive, "programs.inbox").enqueue()
        self.move_child()

    def move_child(self):
        name = f"child{len(self.kinds)}"
        self.child = deploy(lambda what: done.append(what), name, queue=name, aliases=list(self.kinds))
        self.kinds.append(name)

    def main(self, ctx, program):
        self.ctx = ctx
        self.run(program)

    def read(self, source):
        read = super().read
        return step(read)(source) if self.is_deterministic and source != "constant" else read(source)

    def list_pending(self, path):
        return (step(super().list_pending) if self.is_deterministic else super().list_pending)(path)

    def call(self, kind, path, what):
        {
            "step": lambda: do(what),
            "instance": lambda: process([Group(name=what)], what),
            "queryset": lambda: process(Group.objects.filter(name=what), what),
            "email": lambda: process(EmailMessage(what), what),
            "enqueue": lambda: self.child.enqueue(what),
            "call": lambda: self.ctx.call(self.child, what),
            "spawn": lambda: self.ctx.spawn(path, self.child, {"what": what}),
            "message": lambda: self.inbox.send(what),
        }[kind]()

    def pause(self, kind, path):
        is_new = path not in self.paused
        if is_new:
            self.paused.add(path)
            super().pause(kind, path)
            self.move_child()
        if kind == "retry":
            fail_once(path)
        elif kind == "sleep":
            self.ctx.sleep(path, 5)
        else:
            self.ctx.wait_signal(path)


@pytest.fixture(autouse=True)
def stays(monkeypatch, clock):
    """Let runs wait in place for half of their waits, chosen at random."""
    rng, stayed = random.Random(0), []

    def stay(run, signal, limit_s, due_s, records):
        result = Future()
        result.set_result(run.job.kind == "programs.main" and rng.random() < 0.5)
        if result.result():
            stayed.append(run.job.id)
            Context().run(end_wait, run.job.id, signal, due_s)
        return result

    def end_wait(job_id, signal, due_s):
        if signal is None:
            clock.advance(due_s)
        elif signal.name == "$children":
            with mock.patch.object(_drain._thread, "is_draining", False):
                drain()
        else:
            client.signal(job_id, signal.name)

    monkeypatch.setattr(_drain, "Services", partial(_drain.Services, in_place_waits=mock.Mock(add=stay)))
    yield
    assert len(set(stayed)) >= len(SEEDS) / 40


def run(seed, is_deterministic):
    """Return whether the job did the work of plain Python, and whether it was stopped or reported."""
    done.clear()
    programs.failures.clear()
    program, plain, durable = generate(random.Random(seed)), Plain(seed), Durable(seed, is_deterministic)
    plain.run(program)
    handle = deploy(
        lambda ctx: durable.main(ctx, program), max_attempts=9, retry_on=ConnectionError, wait_in_place=3600
    ).enqueue()
    with suppress(StepMismatch):  # drain() raises the error that has frozen a job.
        while finish(handle, interrupt=is_deterministic and seed % 4 == 0) == "awaiting":
            handle.signal(handle.job.await_name)
    drain(with_scheduled=True)  # The jobs that it had enqueued by then.
    is_reported = client.clear_signal("$diverged", "programs.main")
    return Counter(done) == Counter(plain.work), handle.refresh().state != "succeeded" or is_reported


def test_different_outcome_is_always_reported():
    outcomes = {seed: run(seed, is_deterministic=False) for seed in SEEDS}
    assert [seed for seed, outcome in outcomes.items() if outcome == (False, False)] == []
    assert {(True, False), (False, True)} <= set(outcomes.values())


def test_deterministic_program_is_never_reported():
    assert [
        seed for seed in SEEDS[: len(SEEDS) // 4] if run(seed, is_deterministic=True) != (True, False)
    ] == []
