"""Every way to create a job. Each function creates one job of a cell's function."""

from __future__ import annotations

import io
import json
from collections.abc import Callable, Collection
from dataclasses import dataclass, field, replace
from datetime import timedelta
from functools import partial
from types import SimpleNamespace

from asgiref.sync import async_to_sync
from django.core.management import call_command
from django.test import Client
from django.urls import reverse

from django_belay import Batch, Workflow, checks, client, schedules
from django_belay.engine.endings import on_failure
from django_belay.engine.supervisor.sweeper import Sweeper
from django_belay.exceptions import ConfigurationError
from django_belay.registry import Registry
from django_belay.testing import Crons, drain, override_belay
from django_belay.testing._drain import _Drain
from django_belay.workflows import call, call_kind
from tests.admin.helpers import act, signed_state
from tests.integration.api.entry_points.cell import TRANSACTIONS
from tests.integration.api.entry_points.options import PROBES
from tests.integration.manual_worker import claim, storage
from tests.project_kind import User

EVERY_MINUTE = "* * * * *"


@dataclass(frozen=True)
class Way:
    """A way to create a job.

    Attributes:
        family: The name under which ``exceptions.py`` lists it, together with the ways that behave alike.
        takes: The probes whose options a caller can try to pass.
        transactions: The transactions that the caller can have open.
        without: The probes that can't be set up.
    """

    create: Callable
    family: str
    takes: Collection[str] = field(default_factory=lambda: PROBES.keys())
    transactions: Collection[str] = TRANSACTIONS
    without: Collection[str] = ()


WAYS: dict[str, Way] = {}
#: For the ways that a worker, a command or the admin takes. None of them has a caller's transaction.
ALONE = {"transactions": ["none"]}


def way(name, family, **attributes):
    def register(create):
        WAYS[name] = Way(create, family, **attributes)
        return create

    return register


def with_variant(name, family, **attributes):
    """Register a way and its async variant. The function gets ``invoke(owner, method, *args)``."""

    def call_variant(owner, method, *args, **kwargs):
        return async_to_sync(getattr(owner, f"a{method}"))(*args, **kwargs)

    def call_plain(owner, method, *args, **kwargs):
        return getattr(owner, method)(*args, **kwargs)

    def register(create):
        way(name, family, **attributes)(partial(create, invoke=call_plain))
        way(f"{name}, async", family, **attributes)(partial(create, invoke=call_variant))
        return create

    return register


# Calls


def call_method(method, *args):
    def create(cell, invoke):
        cell.define()
        with cell.transaction():
            invoke(cell.using(), method, *args)

    return create


with_variant("enqueue", "call")(call_method("enqueue"))
with_variant("enqueue_many", "call")(call_method("enqueue_many", [{}]))


@with_variant("enqueue_on_commit", "call")
def enqueue_on_commit(cell, invoke):
    with cell.commit_callbacks():
        call_method("enqueue_on_commit")(cell, invoke)


@with_variant("enqueue_job", "call")
def enqueue_job(cell, invoke):
    cell.define()
    with cell.transaction():
        invoke(client, "enqueue_job", cell.name, **cell.overrides)


@with_variant("send", "send")
def send(cell, invoke):
    key = {} if "unique" in cell.options | cell.overrides else {"unique": f"address of {cell.kind}"}
    cell.define()
    with cell.transaction():
        invoke(cell.using().using(**key), "send", "Hello")


@way("django.tasks", "task", without=["kind", "aliases", "chunk"])
def enqueue_task(cell):
    from tests.app.tasks import task

    def rename(options):
        renamed = {"queue_name" if name == "queue" else name: value for name, value in options.items()}
        return renamed | ({"priority": -options["priority"]} if "priority" in options else {})

    def function(context):
        cell.run(context.job)

    # Django takes only a time, and only in using().
    if delay := cell.options.pop("run_after", None) or cell.overrides.get("run_after"):
        cell.overrides["run_after"] = cell.clock.now() + delay
    function.__qualname__ = function.__name__ = cell.kind.replace(".", "_")
    defined = task(takes_context=True, **rename(cell.options))(function).using(**rename(cell.overrides))
    cell.kind = cell.name = defined.module_path

    def enqueue_again():
        before = {row.id for row in cell.list_rows()}
        handle = client.get(defined.enqueue().id)
        return SimpleNamespace(duplicate=handle.id in before, refresh=handle.refresh)

    cell.enqueue_again = enqueue_again
    with cell.transaction():
        defined.enqueue()


# Workflows and batches. Time passes between building one and enqueueing it.


def enqueue_group(cell, group, invoke=lambda owner, method: owner.enqueue()):
    cell.clock.advance(3_600)
    with cell.transaction():
        invoke(group, "enqueue")


def by_kind(cell):
    return call_kind(cell.name, **cell.overrides)


@with_variant("Workflow.add", "member")
def add_to_workflow(cell, invoke):
    cell.define()
    flow = Workflow()
    flow.add("only", cell.using())
    enqueue_group(cell, flow, invoke)


@way("Workflow.add with deps", "dependent member")
def add_dependent(cell):
    cell.define()
    flow = Workflow()
    flow.add("second", call(cell.using()), deps=flow.add("first", cell.define_helper(lambda: None)))
    enqueue_group(cell, flow)
    drain("helpers")


@with_variant("Batch.add", "member")
def add_to_batch(cell, invoke):
    cell.define()
    batch = Batch()
    batch.add(cell.using())
    enqueue_group(cell, batch, invoke)


@way("Batch.add_many", "member")
def add_many(cell, describe=lambda cell: cell.using()):
    cell.define()
    batch = Batch()
    batch.add_many(describe(cell), [{}])
    enqueue_group(cell, batch)


way("Batch.add_many with call_kind", "member by call_kind")(partial(add_many, describe=by_kind))


@way("Workflow.add with call_kind", "member by call_kind")
def add_kind(cell):
    cell.define()
    flow = Workflow()
    flow.add("only", by_kind(cell))
    enqueue_group(cell, flow)


@way("Batch on_complete", "dependent member")
def complete_batch(cell):
    cell.define()
    batch = Batch(on_complete=cell.using())
    batch.add(cell.define_helper(lambda: None))
    enqueue_group(cell, batch)
    drain("helpers")


# Jobs


def in_job(name, family, create, **attributes):
    """Register a way that a job takes, in a synchronous job and an async one. ``create`` takes ``ctx`` too."""

    def in_sync_job(cell):
        def parent(ctx):
            with cell.transaction():
                create(cell, ctx)

        cell.define()
        cell.run_helper(parent)

    def in_async_job(cell):
        async def parent(ctx):
            await create(cell, ctx)

        cell.define()
        cell.run_helper(parent)

    # A child job is refused inside atomic(). See test_spawns_in_transactions.py.
    way(name, family, **attributes | (ALONE if family.startswith("child") else {}))(in_sync_job)
    if name.startswith("ctx."):
        way(f"{name}, async", family, **attributes | ALONE)(in_async_job)


in_job("enqueue in a job", "call", lambda cell, ctx: cell.using().enqueue())
in_job("enqueue in a step", "call", lambda cell, ctx: ctx.step("a", lambda: bool(cell.using().enqueue())))
in_job("ctx.spawn", "child", lambda cell, ctx: ctx.spawn("a", cell.using()))
in_job("ctx.spawn by name", "child", lambda cell, ctx: ctx.spawn("a", cell.name), takes=())
in_job("ctx.spawn with call_kind", "child by call_kind", lambda cell, ctx: ctx.spawn("a", by_kind(cell)))
in_job("ctx.spawn_many", "child", lambda cell, ctx: ctx.spawn_many("a", cell.using(), [{}]))
# These two wait, so they can't be inside a transaction.
in_job("ctx.map_children", "child", lambda cell, ctx: ctx.map_children("a", cell.using(), [{}]), **ALONE)
in_job("ctx.call", "called child", lambda cell, ctx: ctx.call(cell.using()), **ALONE)


def start_original(cell, *, is_older, **arguments):
    """Enqueue a job, by default with the cell's options. An older one predates them."""
    cell.define(is_bare=is_older)
    handle = cell.using().enqueue(**arguments)
    cell.earlier.add(handle.id)
    cell.define()
    cell.clock.advance(100)  # Any delay has passed.
    return handle


def continue_job(cell, *, is_older=False):
    start_original(cell, is_older=is_older, continues=True)
    drain(limit=1, raise_failures=True)


def fork_job(cell, fork, *, is_older=False):
    original = start_original(cell, is_older=is_older)
    original.cancel()
    with cell.transaction():
        fork(original)


def fork_in_admin(original):
    browser = log_in()
    assert act(browser, "fork", run=signed_state(act(browser, "fork", ids=original.id))).status_code == 302


OLDER = {"takes": (), "without": ["chunk", "kind"]}
way("continue_as_new", "continuation", without=["chunk"], **ALONE)(continue_job)
way("continue_as_new of an older job", "older continuation", **OLDER, **ALONE)(
    partial(continue_job, is_older=True)
)
with_variant("JobHandle.fork", "fork")(lambda cell, invoke: fork_job(cell, lambda one: invoke(one, "fork")))
with_variant("client.fork", "fork")(
    lambda cell, invoke: fork_job(cell, lambda one: invoke(client, "fork", one.id, replace=True))
)
way("fork of an older job", "older fork", **OLDER)(
    partial(fork_job, fork=lambda one: one.fork(), is_older=True)
)
way("belay_jobs fork", "fork", **ALONE)(
    partial(fork_job, fork=lambda one: command("belay_jobs", "fork", one.id))
)
way("admin: fork", "fork", **ALONE)(partial(fork_job, fork=fork_in_admin))


# Handlers. No caller can be refused, so a system check must object instead.


def start_failing_job(cell):
    failing = cell.define_helper(lambda: int("a"), on_failure=cell.define())
    for message in checks.check_belay():
        if message.id == "belay.W050" and repr(cell.kind) in message.msg:
            raise ConfigurationError(message.msg)
    return failing.enqueue()


@way("on_failure", "handler", takes=(), **ALONE)
def handle_failure(cell):
    start_failing_job(cell)
    drain("helpers")


def expire_lease(cell):
    """Let the lease of a job's last attempt expire, and return a worker's services."""
    start_failing_job(cell)
    claim("helpers", now=cell.clock.now())
    cell.clock.advance(3_600)
    return _Drain(storage(), None, limit=None, raise_failures=False, interrupt=False)._services


@way("on_failure after a crash", "handler", takes=(), **ALONE)
def handle_crash(cell):
    Sweeper(expire_lease(cell)).reclaimer.reclaim(cell.clock.now())


@way("on_failure after a crash that a worker without the kind reclaimed", "handler", takes=(), **ALONE)
def handle_crash_later(cell):
    services = expire_lease(cell)
    Sweeper(replace(services, registry=Registry())).reclaimer.reclaim(cell.clock.now())
    on_failure.enqueue_deferred(services)


# Schedules


def fire(cell, crons, *, minutes=1):
    cell.clock.advance(timedelta(minutes=minutes))
    crons.fire()


def put(cell, expression=EVERY_MINUTE):
    schedules.put(cell.kind, expression, cell.name, timezone="UTC", **cell.overrides)


@way("schedules.put", "schedule", **ALONE)
def fire_stored(cell, store=put):
    cell.define()
    store(cell)
    fire(cell, Crons())


way("belay_cron put", "schedule", takes=["queue", "priority", "max_attempts", "meta", "unique"], **ALONE)(
    partial(
        fire_stored,
        store=lambda cell: command(
            "belay_cron", "put", cell.kind, EVERY_MINUTE, cell.name, *list_flags(cell.overrides)
        ),
    )
)


@way("CRONS", "schedule", **ALONE)
def fire_from_settings(cell):
    cell.define()
    entry = {"expression": EVERY_MINUTE, "kind": cell.name, "options": cell.overrides}
    with override_belay(CRONS={cell.kind: entry}):
        problem = schedules.get(cell.kind).problem
        if problem:
            raise ConfigurationError(problem)
        fire(cell, Crons())


@way("schedule that catches up", "schedule", **ALONE)
def catch_up(cell):
    cell.define()
    slot = cell.clock.now() + timedelta(minutes=1)
    put(cell, f"{slot.minute} {slot.hour} * * *")
    cell.lateness = timedelta(hours=9)
    fire(cell, Crons(), minutes=9 * 60 + 1)


def run_now(cell, run):
    cell.define()
    put(cell, "@yearly")
    with cell.transaction():
        run(cell.kind)


def run_in_admin(name):
    assert log_in().post(reverse("admin:belay_cron_do", args=[name, "run"]), {"sure": "1"}).status_code == 302


with_variant("schedules.run_now", "schedule")(
    lambda cell, invoke: run_now(cell, partial(invoke, schedules, "run_now"))
)
way("belay_cron run", "schedule", **ALONE)(
    partial(run_now, run=lambda name: command("belay_cron", "run", name))
)
way("admin: run now", "schedule", **ALONE)(partial(run_now, run=run_in_admin))


# Commands and the admin


def command(*arguments):
    call_command(*map(str, arguments), stdout=io.StringIO(), stderr=io.StringIO())


def list_flags(options):
    texts = {"meta": json.dumps, "run_after": lambda delay: delay.seconds}
    return [f"--{name.replace('_', '-')}={texts.get(name, str)(value)}" for name, value in options.items()]


def log_in():
    browser = Client()
    browser.force_login(User.objects.get_or_create(username="root", is_staff=True, is_superuser=True)[0])
    return browser


@way(
    "belay_enqueue",
    "call",
    takes=["queue", "priority", "max_attempts", "meta", "unique", "debounce", "run_after"],
    **ALONE,
)
def enqueue_by_command(cell):
    cell.define()
    command("belay_enqueue", cell.name, *list_flags(cell.overrides))


@way("admin: run a job", "call", takes=["queue", "run_after"], **ALONE)
def enqueue_in_admin(cell):
    cell.define()
    data = {"token": cell.kind, **cell.overrides} | (
        {"run_after": "90s"} if "run_after" in cell.overrides else {}
    )
    assert log_in().post(f"{reverse('admin:belay_job_add')}?kind={cell.kind}", data).status_code == 302
