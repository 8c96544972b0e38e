"""A job that continues as new is one job: for its handle, bulk actions, retention and its parent."""

import io
import itertools
import json
from datetime import timedelta

import pytest
from django.core.management import call_command

from django_belay import Budget, Cost, approvals, bulk, client, job
from django_belay.contract.job import NewJob
from django_belay.contract.state import TERMINAL
from django_belay.engine.durable.children.child_waits import FEW_CHILDREN
from django_belay.exceptions import ApprovalNotPending, BudgetExceeded, InvalidInput, JobFailed, JobNotFound
from django_belay.records.erasure import ERASED
from django_belay.records.retention import RetentionPolicy
from django_belay.storage.base import NewStep
from django_belay.testing import drain, simulated_time
from tests.integration.manual_worker import storage

pytestmark = [pytest.mark.django_db, pytest.mark.usefixtures("restore_registry")]

kinds = (f"continued.job{n}" for n in itertools.count())
with_and_without_key = pytest.mark.parametrize("unique", [None, "key"])


@pytest.fixture(autouse=True)
def clock():
    with simulated_time() as clock:
        yield clock


def define(function, **options):
    return job(kind=next(kinds), **options)(function)


@job(kind="continued.turns", max_attempts=1)
def turns(ctx, turn: int = 0, spawns: bool = False, usd: int = 0):
    """Continue twice, and then return the signal ``go``. The first attempt fails if that is "fail"."""
    ctx.step(f"turn{turn}", lambda: "secret", cost=Cost(usd=usd))
    if spawns:
        ctx.spawn("child", turns, {"turn": 2})
    if turn < 2:
        ctx.continue_as_new(turn=turn + 1, spawns=spawns, usd=usd)
    if (value := ctx.wait_signal("go")) == "fail" and ctx.attempt == 1:
        raise ValueError("secret")
    return value


def start(function=turns, unique=None, **arguments):
    handle = function.using(unique=unique).enqueue(**arguments)
    drain()
    return handle


def finish(job_id, value):
    client.signal(job_id, "go", value)
    drain()


def list_ids(**criteria):
    return sorted(handle.id for handle in client.list_jobs(**criteria))


def prune(clock, states=TERMINAL):
    for _ in range(2):  # A first link is pruned in the sweep after the last.
        storage().prune_jobs(RetentionPolicy(dict.fromkeys(states, timedelta(0))), now=clock.advance(1))


def test_duplicate_has_the_id_that_outlives_retention():
    handle = start(unique="key")
    duplicate = turns.using(unique="key").enqueue()
    assert (duplicate.id, duplicate.duplicate, duplicate.state) == (handle.id, True, "awaiting")


def test_answer_must_name_the_link_that_asked():
    def ask(ctx, again: bool = False):
        return approvals.request("Pay?").approved if again else ctx.continue_as_new(again=True)

    handle = start(define(ask))
    with pytest.raises(ApprovalNotPending):
        approvals.approve(handle.id, by="ann", request_id=approvals.pending(handle.id)[0].id)
    [asked] = approvals.pending(handle.id)
    with pytest.raises(InvalidInput, match=f"Answer 'approval#1' of job {asked.job_id}"):
        approvals.approve(handle.id, by="ann")  # It may repeat an answer to an earlier link.
    approvals.approve(asked.job_id, by="ann", request_id=asked.id)
    drain()
    assert handle.result(timeout=0) is True


@pytest.mark.first_case
@with_and_without_key
@pytest.mark.parametrize("link", [0, 1])
def test_any_id_has_the_state_and_the_steps_of_the_last_link(unique, link):
    start(unique=unique)
    ids = list_ids()
    handle = client.get(ids[link])
    assert (handle.id, handle.job.id, handle.state, handle.is_finished) == (
        ids[link],
        ids[2],
        "awaiting",
        False,
    )
    assert handle.steps()[0].name == "turn2"
    finish(handle.id, "fail")
    with pytest.raises(JobFailed):
        handle.result(timeout=0)
    assert (handle.refresh().id, handle.state) == (ids[link], "failed")
    assert handle.replay().read[0] == "turn2"
    assert client.dismiss(handle.id).done
    assert handle.retry().job_id == ids[2]
    drain()
    assert (handle.refresh().state, handle.result(timeout=0)) == ("succeeded", "fail")
    assert handle.retry().reason == "state is succeeded"
    assert [fork.job.input["turn"] for fork in (handle.fork(), client.fork(handle.id))] == [2, 2]


def test_updates_reach_the_last_link():
    handle = start()
    assert handle.freeze().state == "paused"
    assert handle.move(priority=7).done
    assert handle.unfreeze().done
    assert handle.reschedule(timedelta(hours=1)).done
    assert handle.refresh().job.priority == 7


def test_retry_with_a_budget_reaches_the_last_link():
    handle = turns.using(budget=Budget(usd=2)).enqueue(usd=1)
    drain()
    [result] = bulk.retry(bulk.where(ids=list_ids()), budget=Budget(usd=5))
    assert (result.done, handle.refresh().job.budget_usd_micros) == (True, 5_000_000)


def test_bulk_action_changes_a_job_once_and_filters_by_its_state():
    handle = start()
    last_id = handle.job.id
    assert list(bulk.cancel(bulk.where(states=["succeeded"]))) == []
    assert bulk.count(bulk.where(ids=[handle.id], states=["awaiting"])) == 1
    assert [(one.job_id, one.done) for one in bulk.freeze(bulk.where(ids=list_ids()))] == [(last_id, True)]
    assert [(one.job_id, one.done) for one in bulk.cancel(bulk.where(ids=[handle.id]))] == [(last_id, True)]


def test_commands_take_the_first_id():
    def ask(ctx, again: bool = False):
        return approvals.request("Pay?").approved if again else ctx.continue_as_new(again=True)

    def command(*arguments):
        call_command(*map(str, arguments), stdout=(out := io.StringIO()))
        return out.getvalue()

    handle = start(define(ask))
    assert json.loads(command("belay_jobs", "show", handle.id, "--format=json"))["job"]["state"] == "awaiting"
    assert "erase would be" not in command("belay_jobs", "erase", "--state=succeeded", "--dry-run")
    [asked] = json.loads(command("belay_approvals", "list", handle.id, "--format=json"))["approvals"]
    command("belay_approvals", "approve", asked["job_id"], "--by=ann")
    drain()
    assert handle.result(timeout=0) is True


@pytest.mark.first_case
@with_and_without_key
def test_erasing_covers_every_link_of_a_finished_job_and_no_other_job(unique):
    other = start(unique=unique)
    finish(other.id, 1)
    kept, handle = list_ids(), start(unique=unique)
    assert handle.erase_payload().reason == "state is awaiting"
    assert client.get_row(handle.id).input != ERASED
    finish(handle.id, "fail")
    assert handle.erase_payload().state == "failed"
    for job_id in list_ids():
        assert ("secret" in repr((client.get_row(job_id), client.get_steps(job_id)))) == (job_id in kept)
    assert (handle.refresh().state, other.result(timeout=0)) == ("failed", 1)


def test_job_with_a_copy_of_a_links_meta_is_another_job():
    handle = start()
    finish(handle.id, 1)
    copy = NewJob(kind="k", meta=handle.job.meta, unique_key="other", unique_mode="incomplete")
    [inserted] = storage().insert_jobs([copy], now=handle.job.inserted_at)
    client.cancel(inserted.job_id)
    assert client.erase_payload(inserted.job_id).done
    assert client.get_row(handle.id).input != ERASED


@pytest.mark.first_case
@with_and_without_key
@pytest.mark.parametrize("link", [0, -1])
def test_tree_cancel_reaches_the_children_of_every_link_after_pruning(clock, unique, link):
    start(unique=unique, spawns=True)
    links = [pk for pk in list_ids() if client.get_row(pk).parent_id is None]
    prune(clock)
    assert len(list_ids(states=["awaiting"])) == 4
    assert client.cancel(links[link], tree=True).job_id == links[-1]
    assert len(list_ids(states=["cancelled"])) == 4


@with_and_without_key
def test_first_link_is_kept_as_long_as_the_last(clock, unique):
    handle = start(unique=unique)
    first, _, last = list_ids()
    prune(clock)
    assert list_ids() == [first, last]
    assert handle.cancel().done
    prune(clock, ["succeeded"])
    assert handle.refresh().state == "cancelled"
    successor = start(unique=unique, turn=2)
    prune(clock)
    assert list_ids() == [successor.id]


def test_links_of_a_pruned_job_can_only_be_erased(clock):
    handle = start()
    handle.cancel()
    prune(clock, ["cancelled"])
    for operation in (handle.refresh, handle.retry, lambda: handle.signal("go")):
        with pytest.raises(JobNotFound):
            operation()
    assert handle.erase_payload().done
    assert [client.get_row(pk).input for pk in list_ids()] == [ERASED] * 2


def test_first_id_works_after_an_earlier_version_pruned_its_row(clock):
    first_id = turns.enqueue().id + 10**6
    row = NewJob(
        kind="k", meta={"$first_job": first_id}, unique_key=f"$job:{first_id}", unique_mode="incomplete"
    )
    storage().insert_jobs([row], now=clock.now())
    assert client.get(first_id).id == first_id
    assert client.signal(first_id, "go") == []
    assert not client.send(first_id, 1).duplicate
    assert client.cancel(first_id, tree=True).state == "cancelled"


@pytest.mark.parametrize("count", [1, FEW_CHILDREN + 1])
def test_parent_gets_one_outcome_per_child(clock, count):
    def parent(ctx):
        ctx.spawn("other", turns, {"turn": 2})
        ids = ctx.spawn_many("children", turns, [{}] * count)
        ctx.publish(ids)
        *values, error = ctx.wait_children("children", return_exceptions=True)
        return values, error.job_id == ids[-1]

    handle = start(define(parent))
    *ids, failing = handle.published()
    assert storage().has_incomplete_child(handle.id, spawns=["children"])
    prune(clock)
    assert len(list_ids(parent_id=handle.id)) == 1 + 2 * count
    for job_id in ids:
        finish(job_id, job_id)
    prune(clock)
    finish(failing, "fail")
    assert handle.result(timeout=0) == [ids, True]


def test_call_and_fork_have_the_last_result_of_a_child():
    child = define(lambda ctx, n: ctx.continue_as_new(n=n + 1) if n < 2 else n)
    handle = start(define(lambda ctx: [ctx.call(child, n=0), ctx.map_children("map", child, [{"n": 1}])]))
    fork = handle.fork()
    drain()
    assert handle.result(timeout=0) == fork.result(timeout=0) == [2, [2]]


@pytest.mark.first_case
@pytest.mark.parametrize("count", [1, 2])
def test_child_ends_a_race_when_its_last_link_finishes(clock, count):
    def parent(ctx):
        ctx.publish(ctx.spawn_many("children", turns, [{}] * count))
        return ctx.first(children=ctx.wait_children, stop=lambda: ctx.wait_signal("stop"))[0]

    handle = start(define(parent))
    handle.freeze()
    clock.advance(1)
    handle.signal("stop")
    clock.advance(1)
    for job_id in handle.published():
        finish(job_id, 1)
    handle.unfreeze()
    drain()
    assert handle.result(timeout=0) == "stop"


def test_child_that_continues_spends_the_shared_budget():
    budget = Budget(usd=2, include_children=True)
    handle = start(define(lambda ctx: ctx.call(turns, usd=1), budget=budget))
    with pytest.raises(BudgetExceeded):
        handle.result(timeout=0)
    handle.retry(budget=Budget(usd=5))
    drain()
    finish(list_ids(parent_id=handle.id)[0], 7)
    assert (handle.result(timeout=0), handle.refresh().job.spent_usd_micros) == (7, 3_000_000)


def test_tree_cancel_reaches_a_child_that_has_continued_and_its_children(clock):
    handle = start(define(lambda ctx: ctx.call(turns, spawns=True)))
    prune(clock)
    handle.cancel(tree=True)
    assert (len(list_ids(states=["cancelled"])), list_ids(states=["awaiting"])) == (5, [])


def test_child_of_another_sdks_job_cannot_continue(clock):
    parent_id = client.enqueue_job("MyApp.Parent", queue="elixir").id
    storage().put_step(parent_id, NewStep(name="$spawn:a:b", value=b"\x83j"), now=clock.now())
    key = f"$spawn:{parent_id}:a:b:0"
    row = NewJob(kind="continued.turns", parent_id=parent_id, unique_key=key, unique_mode="always")
    [child] = storage().insert_jobs([row], now=clock.now())
    drain("default")
    with pytest.raises(JobFailed, match="another SDK"):
        client.await_result(child.job_id, timeout=0)
