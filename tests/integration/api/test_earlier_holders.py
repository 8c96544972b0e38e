"""The jobs that had a key before a replacing call neither undo nor overwrite its work."""

import pytest

from django_belay import Unique, bulk, client, conf, job, step
from django_belay.db import storage_for_client
from django_belay.engine.services import Services
from django_belay.engine.supervisor.pruner import Pruner
from django_belay.problems import find_problems
from django_belay.registry import registry
from django_belay.testing import drain
from tests.integration.api import programs
from tests.integration.api.programs import do, done

clock = programs.clock
pytestmark = [pytest.mark.release, pytest.mark.filterwarnings("ignore:Job .* needs attention")]


@step(max_attempts=1)
def unindex(version):
    programs.fail_once()  # The cleanup job has to back off.
    done.append(f"unindex {version}")


@step(undo=unindex)
def index(version):
    done.append(f"index {version}")


@job(kind="earlier.publish", backoff=[60])
def publish(ctx, version, way):
    index(version)
    if way == "fail":
        ctx.fail("unreadable")
    if way:
        ctx.wait_signal("go")
        do(f"announce {version}")


@job(kind="earlier.upload", unique=Unique("document", replace=True))
def upload(ctx, version, way=""):
    if way == "continue":
        ctx.spawn("publish", publish, {"version": version, "way": way})
        ctx.continue_as_new(version=version, way="wait")
    elif way == "wait":
        ctx.wait_signal("go")
    else:
        ctx.call(publish, version, way)


def find_child():
    [child] = client.list_jobs(kind=publish.kind)
    return child


def prune(clock):
    """Delete the jobs that have succeeded."""
    storage = storage_for_client().storage
    pruner = Pruner(Services(storage=storage, clock=clock, registry=registry, options=conf.worker_options()))
    pruner.begin(clock.advance(3 * 86_400))
    while pruner.prune():
        pass


@pytest.mark.parametrize("way", ["deadline", "tree", "continue", "fail"])
def test_the_undo_of_an_earlier_child_comes_first(clock, way):
    first = upload.using(deadline="1h").enqueue(1, way)
    drain()
    if way == "deadline":
        clock.advance(3600)
    elif way != "fail":
        first.cancel(tree=True)
    drain()
    assert first.refresh().state == ("awaiting" if way == "fail" else "cancelled")
    upload.enqueue(2)
    drain(with_scheduled=True)
    assert done == ["index 1", "unindex 1", "index 2"]


@pytest.mark.parametrize("way", ["deadline", "replace"])
def test_a_frozen_child_that_was_spared_is_waited_for(clock, way):
    upload.using(deadline="1h").enqueue(1, way)
    drain()
    child = find_child()
    child.freeze()
    if way == "deadline":
        clock.advance(3600)
    else:
        upload.enqueue(0).cancel()
    drain()
    newest = upload.enqueue(2)
    drain(with_scheduled=True)
    assert (newest.refresh().state, child.refresh().state) == ("held", "paused")
    child.unfreeze()
    drain(with_scheduled=True)
    assert done == ["index 1", "unindex 1", "index 2"]


@pytest.mark.parametrize("way", ["deadline", "replace"])
def test_the_warning_says_how_to_let_a_frozen_child_continue(clock, way):
    @job(kind="earlier.order", unique=Unique("document", replace=True), deadline="1h")
    def order(ctx, version):
        index(version)
        ctx.call(publish, 0, way)

    order.enqueue(1)
    drain()
    child = find_child()
    child.freeze()
    if way == "deadline":
        clock.advance(3600)
        drain()
    newest = order.enqueue(2)
    drain()
    assert "cancel that call first" in "".join(problem.text for problem in find_problems())
    newest.cancel()
    child.signal("go")
    child.unfreeze()
    drain(with_scheduled=True)
    assert done == ["index 1", "index 0", "announce 0", "unindex 1"]


def test_a_child_that_was_left_to_run_is_neither_cancelled_nor_waited_for():
    first = upload.enqueue(1, "call")
    drain()
    child = find_child()
    first.cancel()
    upload.enqueue(2)
    drain()
    assert (done, child.refresh().state) == (["index 1", "index 2"], "awaiting")


@pytest.mark.parametrize("end", ["replaced", "failed"])
def test_a_group_retry_does_not_put_an_older_call_last(clock, end):
    @job(kind="earlier.save", unique=Unique("document", replace=True), max_attempts=1)
    def save(ctx, version):
        if version == 1 and end == "failed":
            programs.fail_once()
        elif version == 1:
            ctx.sleep("scan", 60)
        do(f"save {version}")

    first = save.enqueue(1)
    drain()
    clock.advance(1)
    save.enqueue(2)
    drain()
    bulk.retry(bulk.where(kind=save.kind, states=["failed", "cancelled"]))
    drain(with_scheduled=True)
    assert done == ["save 2"]
    assert first.retry().done  # A person may still choose it.


@pytest.mark.parametrize("end", ["failed", "frozen"])
def test_a_group_retry_skips_an_older_call_once_the_newer_one_is_pruned(clock, end):
    @job(kind="earlier.save", unique=Unique("document", replace=True), max_attempts=1)
    def save(ctx, version):
        if version == 1:
            programs.fail_once() if end == "failed" else ctx.sleep("scan", 60)
        do(f"save {version}")

    first = save.enqueue(1)
    drain()
    first.freeze()
    save.enqueue(2)
    drain()
    first.cancel()
    drain()
    prune(clock)
    assert [handle.id for handle in client.list_jobs()] == [first.id]
    bulk.retry(bulk.where(kind=save.kind, states=["failed", "cancelled"]))
    drain()
    assert done == ["save 2"]


@job(kind="earlier.store", unique=Unique("document", replace=True), backoff=[60])
def store(ctx, version, way=""):
    index(version)
    if way == "fail":
        ctx.fail("unreadable")
    if way:
        ctx.wait_signal("go")


def cancel_waiting_call(way):
    store.enqueue(1, way)
    drain()
    handle = store.enqueue(2)
    drain()
    assert handle.refresh().state == "held"
    handle.cancel()
    drain(with_scheduled=True)
    assert done == ["index 1", "unindex 1"]
    done.clear()
    programs.failures.clear()
    return handle


def test_a_retried_call_waits_for_the_undo_of_one_that_came_in_between():
    handle = cancel_waiting_call("wait")
    store.enqueue(3, "fail")
    drain()
    handle.retry()
    drain(with_scheduled=True)
    assert done == ["index 3", "unindex 3", "index 2"]


@pytest.mark.parametrize("way", ["wait", "fail"])
@pytest.mark.parametrize("is_newest", [True, False])
def test_a_group_retry_resumes_a_call_that_never_had_its_key_only_if_it_is_the_newest(way, is_newest):
    cancel_waiting_call(way)
    if not is_newest:
        store.enqueue(3)
        drain()
    bulk.retry(bulk.where(kind=store.kind, states=["cancelled"]))
    drain(with_scheduled=True)
    assert done == ["index 2" if is_newest else "index 3"]


@pytest.mark.parametrize("end", ["waiting", "ready", "deadline"])
@pytest.mark.parametrize("newer", [0, 1, 30])
def test_a_call_that_never_started_stays_outdated_once_the_newer_ones_are_pruned(clock, end, newer):
    if end == "waiting":
        handle = cancel_waiting_call("wait")
    else:
        handle = store.using(deadline="1h", run_after="1s").enqueue(2)
        handle.cancel() if end == "ready" else clock.advance(7200)
        drain()
    assert (handle.refresh().state, handle.job.started_at) == ("cancelled", None)
    store.enqueue_many([{"version": 3}] * newer)
    drain()
    prune(clock)
    assert not client.list_jobs(kind=store.kind, states=["succeeded"])
    bulk.retry(bulk.where(kind=store.kind, states=["cancelled"]), deadline=None)
    drain(with_scheduled=True)
    assert done == ["index 3" if newer else "index 2"]


def test_a_group_retry_resumes_the_newest_call(clock):
    @job(kind="earlier.save", unique=Unique("document", replace=True), max_attempts=1)
    def save(version):
        programs.fail_once(version)
        do(f"save {version}")

    for version in (1, 2):
        save.enqueue(version)
        drain()
        clock.advance(1)
    bulk.retry(bulk.where(kind=save.kind, states=["failed"]))
    drain()
    assert done == ["save 2"]


def test_a_group_retry_skips_the_children_of_a_replaced_job(clock):
    child = programs.deploy(lambda ctx, version: [ctx.sleep("scan", 60), do(f"save {version}")])
    parent = programs.deploy(
        lambda ctx, version: ctx.call(child, version),
        "earlier.parent",
        unique=Unique("document", replace=True),
    )
    first = parent.enqueue(1)
    drain()
    parent.enqueue(2)
    drain(with_scheduled=True)
    bulk.retry(bulk.where(kind=child.kind, states=["cancelled"]))
    drain(with_scheduled=True)
    assert done == ["save 2"]
    first.retry()
    drain(with_scheduled=True)
    assert done == ["save 2", "save 1"]
