"""Erasing a job covers what was copied from it, and erasing by tag covers a customer's whole work."""

import json
import logging
from contextlib import suppress
from contextvars import ContextVar
from io import StringIO

import pytest
from django.core.management import CommandError, call_command
from django.db import transaction

from django_belay import Workflow, bulk, client, job, schedules, step, workflows
from django_belay.contract.error_entry import is_dismissed
from django_belay.db import storage_for_client
from django_belay.exceptions import Cancel, JobError
from django_belay.inspection.waiting import wait_for_index
from django_belay.problems import find_problems
from django_belay.testing import drain, override_belay, simulated_time
from tests.integration.markers import find_text

pytestmark = pytest.mark.django_db(transaction=True)

SECRET = "dismissal-letter.pdf"
META = ContextVar("meta")
logger = logging.getLogger("shop.jobs")
done = []


def capture():
    return META.get({})


@pytest.fixture(autouse=True)
def clock():
    done.clear()
    with override_belay(TAGS=["customer"]), simulated_time() as clock:
        yield clock


def find_secret():
    return sorted(find_text(SECRET))


def erase(*arguments):
    """Return the command's output, which ends with its error if it fails."""
    out = StringIO()
    try:
        call_command("belay_jobs", "erase", *arguments, stdout=out, stderr=out)
    except CommandError as error:
        out.write(f"ERROR: {error}")
    return out.getvalue()


def work():
    drain(with_scheduled=True)


def is_erased(handle):
    return handle.refresh().job.input == {"$erased": True}


@step
def refund(name):
    done.append("refund")
    return name


@step(undo=refund)
def charge(name):
    return name


@step(max_attempts=2)
def flaky(name):
    raise ValueError(f"Cannot parse {name}")


@step
def mail(text):
    return text


@job(kind="erasure.page_someone")
def page_someone(error: str):
    logger.warning("Paged: %s", error)


@job(kind="erasure.notify", max_attempts=1, on_failure=page_someone)
def notify(error: str):
    raise ConnectionError(f"Could not send {mail(error)}")


@job(kind="erasure.read", max_attempts=1, on_failure=notify)
def read(ctx, name: str, customer: int | None = None, then: str = "fail"):
    logger.warning("Reading %s", name)
    ctx.publish(name)
    ctx.emit(name)
    if then == "continue":
        ctx.continue_as_new(name=name)
    if then == "return":
        return name
    if then == "undo":
        charge(name)
        ctx.fail(f"Cannot read {name}")
    if then == "step":
        flaky(name)
    if then == "receive":
        ctx.reply(ctx.receive())
        return ctx.wait_signal("go")
    if then == "cleanup":
        try:
            ctx.wait_signal("go")
        except Cancel:
            mail(name)
            raise
    if then == "atomic":
        return step(atomic=True)(mail.__wrapped__)(name)
    raise ValueError(f"Cannot read {name}")


@job(kind="erasure.shared", max_attempts=1, on_failure=notify)
def shared(ctx, child: str, then: str = ""):
    """Several customers' work, whose own data has no secret."""
    if then == "undo":
        charge("shared")
    with suppress(*([JobError] if then in ("catch", "wait") else [])):
        ctx.call(read, SECRET, 7, child)
    mail("later")
    if then == "wait":
        ctx.wait_signal("go")


@job(kind="erasure.grandparent", max_attempts=1, on_failure=notify)
def grandparent(ctx):
    ctx.call(shared, "fail")


@job(kind="erasure.dependent")
def dependent(ctx):
    assert workflows.get(ctx.job.workflow_id).job("read").result(timeout=0)


@job(kind="erasure.wait")
def wait(ctx, customer: int | None = None, has_undo: bool = False, child: dict | None = None):
    if has_undo:
        charge("order")
    if child is not None:
        ctx.call(wait, **child)
    ctx.wait_signal("go")


def own(then):
    return lambda: read.using(meta={"note": SECRET}).enqueue(SECRET, 7, then)


def in_transaction():
    with transaction.atomic():
        return own("fail")()


def cancelled():
    handle = own("cleanup")()
    drain()
    handle.cancel(reason=SECRET)
    return handle


def forked():
    handle = own("undo")()
    work()
    fork = client.fork(handle.id, "charge")
    work()
    client.fork(fork.id, "charge")
    return handle


def messaged():
    handle = read.using(unique="inbox").enqueue("a", 7, "receive")
    for address in (handle.id, "inbox"):
        client.send(address, SECRET)
    handle.signal("go", SECRET)
    return handle


def child_of(parent, *arguments, fork=False):
    def start():
        handle = parent.enqueue(*arguments)
        work()
        handle.cancel()  # The child's failure freezes a parent that has an undo.
        if fork:
            client.fork(handle.id, "mail")
        [child] = client.list_jobs(kind="erasure.read", tags={"customer": 7})
        return child

    return start


def member():
    flow = Workflow()
    flow.add("read", read, name=SECRET, customer=7, then="return")
    flow.add("dependent", dependent, deps=["read"])
    return flow.enqueue().job("read")


PLACES = {
    "handlers": own("fail"),
    "transaction": in_transaction,
    "continuation": own("continue"),
    "step errors": own("step"),
    "atomic step": own("atomic"),
    "undo": own("undo"),
    "cleanup": cancelled,
    "forks": forked,
    "messages": messaged,
    "dependent": member,
    "parent's handler": child_of(shared, "fail"),
    "parent's undo": child_of(shared, "fail", "undo"),
    "parent's record": child_of(shared, "fail", "catch"),
    "parent's read of a result": child_of(shared, "return"),
    "error in a parent's fork": child_of(shared, "fail", "catch", fork=True),
    "result in a parent's fork": child_of(shared, "return", fork=True),
    "grandparent": child_of(grandparent),
}
WAYS = {
    "handle": lambda handle: handle.erase_payload().done,
    "bulk": lambda handle: all(bulk.erase_payload(bulk.where(ids=[handle.id]))),
    "tag": lambda handle: erase("--tag=customer=7").endswith(" 0 remaining\n"),
}
MERGE = {("handlers", "handle"), ("forks", "bulk"), ("result in a parent's fork", "tag")}


@pytest.mark.first_case
@pytest.mark.parametrize(
    ("place", "way"),
    [
        pytest.param(place, way, marks=() if (place, way) in MERGE else pytest.mark.release)
        for place in PLACES
        for way in WAYS
    ],
)
def test_no_copy_remains(place, way):
    other = read.enqueue("other.pdf", 8)
    handle = PLACES[place]()
    work()
    assert find_secret()

    assert WAYS[way](handle)

    assert find_secret() == []
    assert not is_erased(other)
    assert "other.pdf" in client.list_jobs(kind="erasure.notify", tags={"customer": 8})[0].job.input["error"]


@pytest.mark.release
def test_copies_are_found_whatever_digits_an_id_ends_with():
    handles = [read.enqueue(SECRET) for _ in range(12)]
    work()
    for count, handle in enumerate(handles, 1):
        handle.erase_payload()
        assert sum(map(is_erased, client.list_jobs(kind="erasure.notify"))) == count


@pytest.mark.release
def test_a_plan_lists_the_copies():
    handle = own("fail")()
    work()
    planned = erase("--kind=erasure.read", "--dry-run")
    assert planned.endswith("3 would be done, 0 skipped\n")
    assert not is_erased(handle)
    assert sorted(erase("--kind=erasure.read").splitlines()) == sorted(
        planned.replace("would be ", "").splitlines()
    )


def test_a_group_skips_a_job_until_its_copies_can_be_erased(caplog):
    handle = own("fail")()
    work()
    fork = client.fork(handle.id)
    assert f"leave a copy of its data in job {fork.id}" in erase(f"--search=name={SECRET}")
    assert "0 done, 2 skipped" in erase(f"--search=name={SECRET}")

    assert handle.erase_payload().done
    assert f"Job {fork.id} keeps data of job {handle.id}" in caplog.text
    work()
    handle.erase_payload()
    assert find_secret() == []


@pytest.mark.release
def test_a_fork_that_owes_an_undo_is_not_erased_with_its_original():
    handle = wait.enqueue(has_undo=True)
    drain()
    handle.signal("go")
    drain()
    fork = client.fork(handle.id, "charge")
    drain()
    fork.cancel()
    assert handle.erase_payload().done
    work()
    assert done == ["refund"]


@pytest.mark.release
def test_erasing_a_cleanup_job_does_not_dismiss_it():
    handle = wait.enqueue(has_undo=True)
    drain()
    handle.cancel()
    drain("unused")
    [cleanup] = client.list_jobs(kind="$cleanup:erasure.wait")
    cleanup.cancel(reason=SECRET)
    wait_for_index()
    problems = [problem.key for problem in find_problems()]
    assert problems

    assert cleanup.erase_payload().done

    assert find_secret() == []
    assert [problem.key for problem in find_problems()] == problems


def test_erasing_by_tag_deletes_schedules_and_cancels_jobs():
    schedules.put("report-7", "@hourly", read, input={"name": SECRET, "customer": 7})
    schedules.put("digest-7", "@hourly", wait, meta={"customer": "7"})
    schedules.put("report-8", "@hourly", wait, input={"customer": 8})
    later, other = (read.using(run_after="1d").enqueue(name, pk) for name, pk in ((SECRET, 7), ("b", 8)))
    tree = wait.enqueue(7, child={})
    drain()
    names = {schedule.name for schedule in schedules.list()}

    planned = erase("--tag=customer=7", "--dry-run")
    assert later.refresh().state == "ready"
    assert sorted(erase("--tag=customer=7").splitlines()) == sorted(
        planned.replace("would be ", "").splitlines()
    )

    assert planned.endswith("3 would be done, 0 remaining\n")
    assert names - {schedule.name for schedule in schedules.list()} == {"report-7", "digest-7"}
    assert [one.refresh().state for one in (later, tree, other)] == ["cancelled", "cancelled", "ready"]
    assert find_secret() == []
    assert erase("--tag=customer=7") == "0 done, 0 remaining\n"


def test_a_failure_that_is_erased_by_tag_is_no_longer_a_problem():
    own, other = (read.enqueue("letter", pk) for pk in (7, 8))
    work()
    erase("--tag=customer=7", "--dry-run")
    assert not is_dismissed(own.refresh().job.errors)
    assert erase("--tag=customer=7").endswith(" done, 0 remaining\n")
    assert [is_dismissed(one.refresh().job.errors) for one in (own, other)] == [True, False]


def frozen():
    handle = wait.enqueue(7)
    handle.freeze()
    return handle


def needed():
    flow = Workflow()
    flow.add("first", wait, customer=7)
    flow.add("second", wait, customer=8, deps=["first"])
    return flow.enqueue().job("first")


@pytest.mark.parametrize(
    ("start", "reason", "undos"),
    [
        (lambda: wait.enqueue(7, True), "cancelling it would undo its work", 1),
        pytest.param(frozen, "it is frozen", 0, marks=pytest.mark.release),
        pytest.param(lambda: wait.enqueue(None, child={"customer": 7}), "its parent, job", 0, marks=pytest.mark.release),
        pytest.param(lambda: wait.enqueue(7, child={"customer": 8}), "its descendant, job", 0, marks=pytest.mark.release),
        pytest.param(lambda: wait.enqueue(7, True, child={}), "the same work as job", 1, marks=pytest.mark.release),
        pytest.param(lambda: wait.enqueue(7, child={"has_undo": True}), "the same work as job", 1, marks=pytest.mark.release),
        pytest.param(needed, "depends on it", 0, marks=pytest.mark.release),
    ],
)  # fmt: skip
def test_a_job_whose_cancellation_could_do_harm_is_cancelled_only_on_request(start, reason, undos):
    start()
    drain()
    before = [(one.id, one.state) for one in client.list_jobs()]

    output = erase("--tag=customer=7")
    assert reason in output
    assert "ERROR: The erasure is incomplete.\nTo cancel the jobs that were spared" in output
    work()
    assert [(one.id, one.state) for one in client.list_jobs()] == before

    assert "cancel done" in erase("--tag=customer=7", "--cancel-all")
    work()
    assert "ERROR" not in erase("--tag=customer=7")
    assert done == ["refund"] * undos
    assert all(map(is_erased, client.list_jobs(tags={"customer": 7})))


@pytest.mark.release
def test_a_cleanup_job_is_never_cancelled():
    handle = wait.enqueue(7, True)
    drain()
    handle.cancel()
    drain("unused")
    report = json.loads(erase("--tag=customer=7", "--cancel-all", "--format=json").partition("ERROR")[0])
    assert (report["cancelled"], report["done"], report["skipped"]) == ([], 0, 2)
    work()
    assert done == ["refund"]
    assert erase("--tag=customer=7").endswith("2 done, 0 remaining\n")


@pytest.mark.release
def test_an_error_in_an_unfinished_parent_remains_until_it_has_finished():
    parent = shared.enqueue("fail", "wait")
    work()
    for _ in range(2):
        assert f"job {parent.id} is unfinished" in erase("--tag=customer=7").partition("ERROR")[0]
    parent.signal("go")
    work()
    assert parent.refresh().state == "succeeded"
    assert "ERROR" not in erase("--tag=customer=7")
    assert find_secret() == []


@pytest.mark.release
def test_an_untagged_job_or_a_schedule_in_the_settings_is_an_error():
    with override_belay(TAGS=[]):
        read.enqueue(SECRET, 7)
    assert "1 stored job is untagged. Run: belay_jobs tag" in erase("--tag=customer=7").partition("ERROR")[2]
    with transaction.atomic():  # This leaves the shared database without the index.
        call_command("belay_jobs", "tag", stdout=StringIO(), stderr=StringIO())
    entry = {"expression": "@hourly", "kind": "erasure.wait", "input": {"customer": 7}}
    with override_belay(CRONS={"fixed": entry}):
        assert "Schedule 'fixed' remains" in erase("--tag=customer=7").partition("ERROR")[0]
    assert erase("--tag=customer=7") == "0 done, 0 remaining\n"
    assert find_secret() == []


@pytest.mark.release
def test_what_the_caller_captures_does_not_select_a_schedule():
    schedules.put("everyone", "@hourly", wait)
    with override_belay(META=[f"{__name__}.capture"], IDENTITY_META=[]):
        token = META.set({"customer": 7})
        assert "No job or schedule has these tags" in erase("--tag=customer=7")
        META.reset(token)


@pytest.mark.release
@pytest.mark.parametrize("customer", [7, 8])
@pytest.mark.parametrize("flags", [[], ["--cancel-all"]])
def test_a_job_that_has_continued_for_another_customer_is_spared(customer, flags):
    @job(kind="erasure.each")
    def each(ctx, customer: int):
        ctx.continue_as_new(customer=8) if customer == 7 else ctx.wait_signal("go")

    handle = each.enqueue(7)
    drain()
    output = erase(f"--tag=customer={customer}", *flags)
    assert handle.refresh().state == "awaiting"
    assert "it has continued with other tags" in output
    assert "ERROR" in output
    assert "--cancel-all" not in output


@pytest.mark.release
@pytest.mark.parametrize("customer", [7, 8])
def test_a_finished_job_that_has_served_another_customer_is_erased_only_by_its_id(customer):
    @job(kind="erasure.each_until_failure")
    def each(ctx, customer: int):
        ctx.continue_as_new(customer=8) if customer == 7 else ctx.fail("unreadable")

    handle = each.enqueue(7)
    drain()
    for flags in [], ["--cancel-all"]:
        assert "it has continued with other tags" in erase(f"--tag=customer={customer}", *flags)
        assert not is_erased(handle)
        assert not is_dismissed(handle.refresh().job.errors)
    erase(f"--tag=customer={customer}", "--kind=erasure.each_until_failure")
    assert not is_erased(handle)
    [result] = bulk.erase_payload(bulk.where(tags={"customer": 8}))
    assert "it has continued with other tags" in result.reason
    assert not is_erased(handle)
    erase(str(handle.id))
    assert erase(f"--tag=customer={customer}") == "0 done, 0 remaining\n"
    assert is_erased(handle)


@pytest.mark.release
def test_a_job_that_has_continued_for_the_same_customer_is_erased():
    @job(kind="erasure.pages")
    def each(ctx, customer: int | None, left: int):
        if left:
            ctx.continue_as_new(customer=7, left=left - 1)

    handle = each.enqueue(None, 2)
    drain()
    assert erase("--tag=customer=7").endswith("1 done, 0 remaining\n")
    assert is_erased(handle)


@pytest.mark.release
def test_a_job_can_erase_its_own_customer():
    @job(kind="erasure.forget", max_attempts=1)
    def forget(customer: int):
        return erase(f"--tag=customer={customer}")

    read.using(run_after="1d").enqueue(SECRET, 7)
    handle = forget.enqueue(7)
    drain()
    assert handle.result(timeout=0).endswith("1 done, 0 remaining\n")


@pytest.mark.release
def test_other_ways_to_erase_report_an_unfinished_job():
    handle = wait.enqueue(7)
    assert "0 done, 1 skipped" in erase("--search=customer=7")
    assert "0 done, 1 skipped" in erase("--tag=customer=7", "--kind=erasure.wait")
    assert [result.code for result in bulk.erase_payload(bulk.where(tags={"customer": 7}))] == ["wrong_state"]
    assert "--cancel-all requires --tag" in erase("--kind=erasure.wait", "--cancel-all")
    with transaction.atomic():
        assert "cannot run inside a transaction" in erase("--tag=customer=7")
    assert handle.refresh().state == "ready"


@pytest.mark.release
def test_a_duplicate_call_leaves_nothing_either():
    read.using(unique="key").enqueue("first", 7)
    with transaction.atomic():
        read.using(unique="key").enqueue(SECRET, 7)
    assert "ERROR" not in erase("--tag=customer=7")
    assert find_secret() == []


@pytest.mark.release
def test_the_stored_state_of_a_celery_task_is_erased_but_not_its_revocation(clock):
    handle = client.enqueue_job("erasure.task", {}, unique="celery:abc")
    handle.cancel()
    storage = storage_for_client().storage
    storage.put_signal("celery:abc", "state", {"data": SECRET}, now=clock.now())
    storage.put_signal("celery:abc", "revoked", {"signal": None}, now=clock.now())
    assert handle.erase_payload().done
    assert [signal.name for signal in storage.list_signals("celery:abc")] == ["revoked"]


@job(kind="erasure.report", max_attempts=1)
def report(text: str): ...


@job(kind="erasure.relay")
def relay(ctx, way: str, customers: list[int]):
    """Several customers' work, which takes a child's message out of its exception."""
    inputs = [{"name": SECRET, "customer": pk} for pk in customers]
    error, *_ = ctx.map_children("read", read, inputs, return_exceptions=True)
    message = error.errors[-1]["error"]
    return message if way == "result" else ctx.call(report, message)


@pytest.mark.parametrize("way", ["result", pytest.param("sibling", marks=pytest.mark.release)])
def test_an_ancestor_outside_the_selection_is_named(way):
    parent = relay.enqueue(way, [7, 8])
    work()
    for flags in ["--dry-run"], [], []:
        output = erase("--tag=customer=7", *flags)
        assert f"Job {parent.id} keeps its own data, which may repeat the error" in output
        assert ("ERROR" in output, is_erased(parent)) == (False, False)


def test_a_search_erases_a_job_that_has_continued_without_the_value():
    @job(kind="erasure.forgetful")
    def pages(ctx, name: str = ""):
        if name:
            ctx.continue_as_new(name="")

    handle = pages.enqueue(SECRET)
    drain()
    assert "1 done, 0 skipped" in erase(f"--search=name={SECRET}")
    assert SECRET not in repr([one.job.input for one in client.list_jobs(kind=handle.job.kind)])
