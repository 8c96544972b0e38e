"""A value for each option of ``@job``, and how to tell that a job has it."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from datetime import timedelta

from django_belay import Budget, Chunk, ChunkContext, Serial, Unique, client
from django_belay.contract.encryption import is_encrypted
from django_belay.contract.envelope import EnvelopeError
from django_belay.engine.run import active_run
from django_belay.records.retention import Group, RetentionPolicy, get_stored_period
from django_belay.registry import registry

WINDOW = timedelta(minutes=10)


@dataclass(frozen=True)
class Probe:
    """``value`` and ``holds`` take the cell. ``holds`` is called as soon as the job has been created."""

    option: str
    value: Callable
    holds: Callable


def column(option, value, read=None):
    read = read or (lambda row: getattr(row, option))
    return Probe(option, lambda cell: value, lambda cell: read(cell.row) == value)


def in_worker(option, value):
    """Probe an option that ``drain()`` doesn't act on, by the definition that the job is run with."""

    def holds(cell):
        seen = []
        cell.body = lambda ctx: seen.append(getattr(active_run().definition.options, option))
        cell.work()
        return seen == [value]

    return Probe(option, lambda cell: value, holds)


def fail(cell):
    """Run one attempt that raises ``ValueError``, and return the row."""
    cell.body = lambda ctx: int("a")
    return cell.work()


def is_delayed(cell):
    return cell.row.ready_at == cell.clock.now() + timedelta(seconds=90)


def is_duplicated(cell):
    return cell.row.unique_key is not None and bool(cell.enqueue_again().duplicate)


def is_replaced(cell):
    row = cell.row
    if row.unique_key is None:
        return False
    cell.enqueue_again()
    return client.get(row.id).job.state == "cancelled"


def freezes(cell):
    def raise_for_good(ctx):
        raise EnvelopeError("An accident that is not retried.")

    cell.body = raise_for_good
    return cell.work().state == "paused"


def expires(cell):
    return cell.work(after=max(601 - cell.lateness.total_seconds(), 0)).state == "cancelled" and not cell.runs


def runs_in_time(cell):
    return cell.work(after=86_399 - cell.lateness.total_seconds()).state == "succeeded"


def is_retained(cell):
    """A job that is made from an earlier one may have no stored period, and then has the current one."""
    policy = registry.add_retention(RetentionPolicy({"failed": timedelta(0)}))
    stored = get_stored_period(cell.row.meta, "failed")
    is_stored = stored == "2592000" or cell.earlier
    return is_stored and policy.get_group_period(Group("failed", stored, cell.row.kind)) == timedelta(days=30)


def has_deadline(cell):
    """The job runs only before the deadline."""
    return cell.work(after=601).errors == [{"reason": "deadline", "automatic": True}] and not cell.runs


def name_key(cell):
    return f"key of {cell.kind}"


def rename(cell):
    cell.kind = cell.name = f"{cell.kind}.chosen"
    return cell.kind


def define_handler(cell):
    cell.handler = cell.define_helper(lambda job_id: None)
    return cell.handler.kind


def is_handled(cell):
    def give_up(ctx):
        ctx.fail("For good.")

    cell.body = give_up
    row = cell.work()
    return [one.job.input for one in client.list_jobs(kind=cell.handler.kind)] == [{"job_id": row.id}]


def runs_as_chunk(cell):
    seen = []
    cell.body = lambda ctx: seen.append(type(ctx))
    cell.work()
    return seen == [ChunkContext]


PROBES = {
    "queue": column("queue", "mail"),
    "priority": column("priority", 7),
    "max_attempts": column("max_attempts", 3),
    "partition_key": column("partition_key", "north"),
    "meta": column("meta", {"team": "red"}, lambda row: {"team": row.meta.get("team")}),
    "budget": column("budget", Budget(tokens=500), lambda row: Budget(tokens=row.budget_tokens)),
    "encrypted": column("encrypted", True, lambda row: is_encrypted(row.input)),
    "run_after": Probe("run_after", lambda cell: timedelta(seconds=90), is_delayed),
    "unique": Probe("unique", name_key, is_duplicated),
    "unique within": Probe("unique", lambda cell: Unique(name_key(cell), within=WINDOW), is_duplicated),
    "unique replace": Probe("unique", lambda cell: Unique(name_key(cell), replace=True), is_replaced),
    "debounce": Probe("debounce", lambda cell: 90, lambda cell: is_delayed(cell) and is_duplicated(cell)),
    "serial": Probe("serial", name_key, lambda cell: cell.enqueue_again().refresh().state == "held"),
    "serial hold": Probe("serial", lambda cell: Serial(name_key(cell), hold=True), freezes),
    "backoff": Probe("backoff", lambda cell: [90], lambda cell: fail(cell) and is_delayed(cell)),
    "retry_for": Probe("retry_for", lambda cell: "1h", lambda cell: "failing_since" in fail(cell).errors[-1]),
    "retry_on": Probe("retry_on", lambda cell: KeyError, lambda cell: fail(cell).state == "failed"),
    "give_up_on": Probe("give_up_on", lambda cell: ValueError, lambda cell: fail(cell).state == "failed"),
    "expires": Probe("expires", lambda cell: 600, expires),
    "expires later": Probe("expires", lambda cell: 86_400, runs_in_time),
    "deadline": Probe("deadline", lambda cell: 600, has_deadline),
    "on_failure": Probe("on_failure", define_handler, is_handled),
    "chunk": Probe("chunk", lambda cell: Chunk(size=2, gather=0), runs_as_chunk),
    "timeout": in_worker("timeout", 90),
    "wait_in_place": in_worker("wait_in_place", 90),
    "isolation": in_worker("isolation", "process"),
    "freeze_on_error": in_worker("freeze_on_error", False),
    "retention": Probe("retention", lambda cell: {"failed": "30d"}, is_retained),
    "kind": Probe("kind", rename, lambda cell: cell.work().state == "succeeded"),
    "aliases": Probe(
        "aliases", lambda cell: [f"{cell.kind}.former"], lambda cell: cell.work().state == "succeeded"
    ),
}
