"""Record a task that a job sends through another framework, as an enqueue is recorded."""

from collections.abc import Callable
from functools import partial
from typing import NamedTuple

from django_belay._compat.cpython import is_logging
from django_belay.contract.encryption import is_encrypted
from django_belay.engine.durable.arguments.fingerprints import describe
from django_belay.engine.durable.calls.identities import list_digests
from django_belay.engine.durable.calls.snoozes import record_snooze
from django_belay.engine.durable.durable_run import DurableRun
from django_belay.engine.durable.short_calls import enqueues, legacy

#: The handle of a large group is stored in pieces of this length, because a record has a limited size.
_PIECE = 200


class Task(NamedTuple):
    """A call that sends a task. ``arguments`` must omit whatever differs between runs, such as the task's ID."""

    name: str
    arguments: object


def send_once[T](
    job_run: DurableRun,
    task: Task,
    send: Callable[[], T],
    encode: Callable[[T], str],
    decode: Callable[[str | None], T],
) -> T:
    """Return the handle from ``send``, or the one that an earlier run got. A read-only replay may have none."""
    if is_logging():  # A log handler's task is not the job's call.
        return decode(None) if job_run.steps.is_read_only else send()
    effects = enqueues.get_effects(job_run)
    if effects is None:
        return send()
    hooks, is_secret = job_run.services.hooks, is_encrypted(job_run.job.input)
    digests = list_digests(
        job_run.services, f"task {task.name} {describe(task.arguments)}", is_secret=is_secret
    )
    [call, *_], pieces = effects.find_any(digests)
    if pieces:
        return decode("".join(map(str, pieces)))
    watch_block, is_compared = hooks.find_block(), not legacy.may_lack_tasks(job_run.steps.history)
    if is_compared:
        in_transaction = watch_block is not None or hooks.is_replay_in_block()
        effects.check_new(f"a call of the task {task.name}", in_transaction=in_transaction)
    if job_run.steps.is_read_only:
        return decode(None)
    remember = effects.begin(call, is_send=is_compared)
    handle = send()
    text = encode(handle)
    pieces = [text[start : start + _PIECE] for start in range(0, len(text), _PIECE)]
    if watch_block:  # A rollback may discard the task, so the next run must send it again.
        watch_block(partial(remember, pieces))
    else:
        remember(pieces)
    return handle


def record_restart(job_run: DurableRun) -> None:
    """Make a task that its framework retries send everything again, as after a snooze. This blocks."""
    if job_run.has_calls and job_run.effects.has_calls:
        record_snooze(job_run.calls, job_run.run)
