"""Jobs for the benchmarks."""

from __future__ import annotations

import itertools
import random
import secrets
import time

from django_belay import Cost, job, step
from django_belay.engine.durable.context.sync_context import JobContext
from django_belay.engine.rollups import Recorder, StoringRecorder


@job(queue="bench")
def noop() -> None:
    """Do nothing, so that only the overhead of a job is measured."""


@job(queue="bench")
def keyed(key: int) -> None:
    """Do nothing. The argument can serve as a serial key."""


@job(queue="bench")
def started(ctx, sent_at: float) -> float:
    """Return the seconds from enqueue to start. The sender must be on the same machine."""
    return time.time() - sent_at


@job(queue="bench")
def steps(ctx, count: int) -> None:
    for number in range(count):
        ctx.step(f"s{number}", int)


@step
def double(number: int) -> int:
    return 2 * number


@job(queue="bench")
def decorated_steps(count: int) -> None:
    for number in range(count):
        double(number)


@job(queue="bench")
def child(n: int) -> int:
    return n


@job(queue="bench")
def parent(ctx, count: int) -> int:
    return len(ctx.map_children("fan", child, [{"n": n} for n in range(count)]))


@job(queue="bench")
def paid_child(ctx) -> None:
    ctx.step("pay", int, cost=Cost(tokens=1))


@job(queue="bench")
def paid_parent(ctx, count: int) -> None:
    ctx.map_children("fan", paid_child, [{}] * count)


@job(queue="bench")
def awaits(ctx) -> int:
    return ctx.wait_signal("go")


_numbers = itertools.count()
_count_run = StoringRecorder.count_run
_marks: list[tuple[bool, float, float]] = []


@job(queue="bench")
def alternates_recording(block: int) -> None:
    """Turn the recording of history on or off after every ``block`` jobs, in random order per pair of blocks."""
    number, remainder = divmod(next(_numbers), block)
    if not remainder:
        is_on = not _marks[-1][0] if number % 2 else random.random() < 0.5
        StoringRecorder.count_run = _count_run if is_on else Recorder.count_run
        _marks.append((is_on, time.perf_counter(), time.process_time()))


@job(queue="bench")
def recording_marks() -> list[tuple[bool, float, float]]:
    """Return whether each block was recorded, and the time and CPU time at its start."""
    return _marks


@job(queue="bench")
def echo(ctx, turns: int) -> None:
    for _ in range(turns):
        message = ctx.receive()
        ctx.reply(message, message.payload)
    ctx.continue_as_new(turns=turns)


@job(queue="bench", wait_in_place=1)
def open_chat(ctx: JobContext) -> None:
    """Keep a 10 kB step for each message, and reply with a token that identifies the run."""
    token, answers = secrets.token_hex(8), []
    while True:
        message = ctx.receive()
        answers.append(ctx.step(f"answer {len(answers)}", secrets.token_hex, 5_000))
        ctx.reply(message, token)


MONTH_S = 30 * 86_400


@job(queue="bench")
def sleeps(ctx, n: int = 0) -> None:
    ctx.sleep("month", MONTH_S)


@job(queue="bench")
def awaits_until(ctx) -> int:
    return ctx.wait_signal("go", timeout=MONTH_S)


@job(queue="bench")
def races(ctx) -> None:
    ctx.first(paid=lambda: ctx.wait_signal("paid"), left=lambda: ctx.wait_signal("left"))


@job(queue="bench")
def receives(ctx) -> None:
    ctx.receive()


@job(queue="bench")
def awaits_child(ctx) -> None:
    ctx.call(sleeps)


@job(queue="bench", serial=lambda key: key)
def takes_turns(ctx, key: str) -> None:
    ctx.sleep("month", MONTH_S)
