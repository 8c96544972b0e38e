"""Erasing leaves nothing, or says what it left."""

from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from io import StringIO
from uuid import UUID

import pytest
from asgiref.sync import async_to_sync
from django.core.management import CommandError, call_command
from django.db import connection, transaction

from django_belay import Chunk, Unique, Workflow, client, conf, job, schedules, step
from django_belay._api.enqueue import JobBuilder, insert_many
from django_belay.engine.enqueueing.tags import tag_enqueued
from django_belay.exceptions import PayloadErased
from django_belay.testing import drain, override_belay, simulated_time
from tests.app.tasks import task
from tests.integration import markers
from tests.integration.markers import find_markers, find_text

pytestmark = pytest.mark.django_db(transaction=True)

SECRET = "ada.lovelace@example.org"
#: The places whose markers survive an erasure, and why.
LEFT = {
    "workflow-id": "Handles and other members find a workflow by its ID, which is stored and never changes.",
    "member-name": "Other members name their dependencies.",
    "scope-signal": "Other jobs may wait for it. The command names its scope.",
}


@pytest.fixture(autouse=True)
def clock():
    with override_belay(**markers.SETTINGS), simulated_time() as clock:
        yield clock


def erase(value=7, *flags):
    """Return the command's output, which ends with its error if it fails."""
    out = StringIO()
    try:
        call_command("belay_jobs", "erase", f"--tag=customer={value}", *flags, stdout=out, stderr=out)
    except CommandError as error:
        out.write(f"ERROR: {error}")
    return out.getvalue()


def is_erased(handle):
    return handle.refresh().job.input == {"$erased": True}


@pytest.mark.parametrize("encrypted", [False, pytest.param(True, marks=pytest.mark.release)])
def test_a_dump_has_only_the_markers_that_must_stay(encrypted):
    markers.store_markers(encrypted=encrypted)
    planned, output = erase(7, "--dry-run"), erase()
    assert find_markers().keys() == LEFT.keys(), find_markers()
    assert output.endswith(" done, 0 remaining\n")
    [left] = (line for line in output.splitlines() if "keeps" in line)
    assert (left.startswith("The scope 'markers' keeps its signals"), left in planned) == (True, True)


@pytest.mark.release
def test_every_erased_job_can_be_shown(admin_client):
    markers.store_markers()
    erase()
    for handle in client.list_jobs():
        out = StringIO()
        call_command("belay_jobs", "show", str(handle.id), stdout=out)
        page = admin_client.get(f"/admin/belay/job/{handle.id}/", follow=True)
        assert (page.status_code, "MARK-scope-signal" in page.text + out.getvalue()) == (200, False)


@job(kind="places.send", max_attempts=1)
def send(ctx, address: str, then: str = ""):
    if then == "fail":
        ctx.fail("No mailbox.")
    if then == "enqueue":
        send.enqueue(address)
    if then == "spawn":
        ctx.call(send, address)


@job(kind="places.rebuild")
def rebuild(): ...


@job(kind="places.bill")
def bill(customer: int, address: str = ""): ...


@job(kind="places.listener", unique="listener")
def listener(ctx, address: str):
    ctx.receive()


@task
def deliver(address): ...


def in_transaction():
    with transaction.atomic():
        send.enqueue(SECRET)


def in_pool():
    def enqueue():
        send.enqueue(SECRET)
        connection.close()

    with ThreadPoolExecutor(1) as pool:
        pool.submit(enqueue).result()


def as_workflow():
    flow = Workflow()
    flow.add("send", send, address=SECRET)
    flow.enqueue()


outages = []


@job(kind="places.pay_out", max_attempts=1)
def pay_out(ctx, seller: str = ""):
    if seller:
        ctx.call(bill_seller, seller)
    if outages:
        ctx.fail(outages.pop())


@job(kind="places.bill_seller")
def bill_seller(seller: str):
    return 5


def as_failing_workflow():
    flow = Workflow()
    flow.add("bill", bill_seller, seller="seller")
    flow.add("pay", pay_out, deps="bill")
    flow.add("send", send, address=SECRET, deps="pay")
    flow.enqueue()


ENQUEUES = {
    "enqueue": lambda: send.enqueue(SECRET),
    "many": lambda: send.enqueue_many([{"address": SECRET}]),
    "by kind": lambda: client.enqueue_job(send.kind, {"address": SECRET}),
    "step": lambda: step(lambda: send.enqueue(SECRET).id)(),
    "transaction": in_transaction,
    "pool": in_pool,
    "workflow": as_workflow,
    "message": lambda: listener.send("hello", input={"address": SECRET}),
    "task": lambda: deliver.enqueue(SECRET),
    "its enqueue": lambda: send.enqueue(SECRET, "enqueue"),
    "its child": lambda: send.enqueue(SECRET, "spawn"),
    "failure": lambda: send.enqueue(SECRET, "fail"),
    "later": lambda: send.using(run_after="1d").enqueue(SECRET),
    "others": lambda: (rebuild.using(run_after="1d").enqueue(), bill.using(run_after="1d").enqueue(8)),
    "erasure": lambda: offboard.enqueue(7),
    "failed parent": lambda: pay_out.enqueue("seller"),
    "shared": lambda: bill_seller.using(unique=Unique(within="1d")).enqueue("seller"),
    "failed member": as_failing_workflow,
}


@job(kind="places.sync")
def check_out(customer: int, way: str):
    ENQUEUES[way]()


@job(kind="places.async")
async def acheck_out(customer: int):
    await send.aenqueue(SECRET)


@dataclass
class Line:
    customer: int


@job(kind="places.chunk", chunk=Chunk(size=5))
def check_out_all(items: list[Line]):
    send.enqueue(SECRET)


@job(kind="places.forget", max_attempts=1)
def forget(pk: int):
    return erase(pk)


@job(kind="places.offboard")
def offboard(ctx, pk: int):
    ctx.call(bill_seller, "seller")
    return ctx.call(forget, pk)


STARTS = {
    **{way: lambda way=way: check_out.enqueue(7, way) for way in list(ENQUEUES)[:11]},
    "async job": lambda: acheck_out.enqueue(7),
    "chunk": lambda: check_out_all.enqueue(7),
}


@pytest.mark.parametrize(
    "way",
    [one if one == "enqueue" else pytest.param(one, marks=pytest.mark.release) for one in STARTS],
)
def test_a_job_that_a_tagged_job_enqueued_is_erased_with_it(way):
    STARTS[way]()
    drain(with_scheduled=True)
    assert len(client.list_jobs(tags={"customer": 7})) == 1
    erase(9)
    assert find_text(SECRET)
    assert erase().endswith(" done, 0 remaining\n")
    assert not find_text(SECRET)


@pytest.mark.release
def test_a_job_that_a_chunk_enqueued_is_erased_with_any_of_its_jobs():
    now = conf.clock().now()
    members = [check_out_all.enqueue(pk).refresh().job for pk in (7, 8)]  # drain() makes chunks of one.
    row = JobBuilder(send.definition, send.options, now).make((SECRET,), {})
    insert_many(tag_enqueued([row], members, conf.get()), now)
    assert "a job with the tags enqueued it" in erase(8)
    drain()
    erase(9)
    assert find_text(SECRET)
    assert "ERROR" not in erase()
    assert not find_text(SECRET)


@pytest.mark.release
@pytest.mark.parametrize(("way", "state"), [("later", "ready"), ("failure", "failed")])
def test_an_enqueued_job_is_listed_until_it_needs_no_run(way, state):
    check_out.enqueue(7, way)
    drain()
    [handle] = client.list_jobs(kind=send.kind)
    output = erase(7, "--cancel-all")
    assert f"Job {handle.id} remains: a job with the tags enqueued it" in output.partition("ERROR")[0]
    assert ("ERROR" in output, is_erased(handle), handle.state) == (True, False, state)
    handle.cancel() if state == "ready" else handle.erase_payload()
    assert "ERROR" not in erase()
    assert not find_text(SECRET)


@pytest.mark.release
@pytest.mark.parametrize("way", ["failed parent", "failed member"])
def test_an_enqueued_job_stays_while_a_failed_one_needs_it_for_a_retry(way):
    outages[:] = ["The bank is down."]
    check_out.enqueue(7, way)
    drain()
    [payout], [child] = (client.list_jobs(kind=one.kind) for one in (pay_out, bill_seller))
    assert f"Job {child.id} remains: job {payout.id} has failed" in erase()
    for one in payout, *client.list_jobs(states=["cancelled"]):
        one.retry()
        drain()
    assert {one.state for one in client.list_jobs()} == {"succeeded"}
    assert ("ERROR" in erase(), is_erased(child)) == (False, True)


@pytest.mark.release
def test_an_enqueued_job_without_arguments_or_with_its_own_tag_is_left_alone():
    check_out.enqueue(7, "others")
    drain()
    assert erase().endswith("1 done, 0 remaining\n")
    assert len(client.list_jobs(states=["ready"])) == 2


@pytest.mark.first_case
@pytest.mark.parametrize("read", ["result", "typed_result", "aresult"])
def test_the_placeholder_of_an_erased_job_is_not_its_result(read):
    """Another customer's job may have found the erased job as a duplicate."""
    check_out.enqueue(7, "shared")
    drain()
    erase()
    method = getattr(ENQUEUES["shared"](), read)
    with pytest.raises(PayloadErased, match="The result of job"):
        (async_to_sync(method) if read == "aresult" else method)(timeout=0)


def test_an_erased_job_that_returned_nothing_can_be_awaited():
    handle = check_out.enqueue(7, "enqueue")
    drain()
    erase()
    assert (is_erased(handle), handle.result(timeout=0)) == (True, None)


@pytest.mark.release
def test_a_tagged_job_can_enqueue_its_own_erasure():
    check_out.enqueue(7, "erasure")
    drain(with_scheduled=True)
    [handle] = client.list_jobs(kind=offboard.kind)
    assert handle.result(timeout=0).endswith("1 done, 0 remaining\n")


@pytest.mark.parametrize(
    "unique", [Unique(SECRET, scope="always"), Unique(SECRET, within="1d")], ids=["always", "window"]
)
def test_an_erased_key_still_deduplicates(unique):
    keyed = bill.using(unique=unique)
    handle = keyed.enqueue(7)
    drain()
    erase()
    assert not find_text(SECRET)
    assert [keyed.enqueue(7).id, *keyed.enqueue_many([{"customer": 7}] * 2).ids] == [handle.id] * 3


@pytest.mark.release
@pytest.mark.postgres
def test_an_erased_key_deduplicates_in_a_serializable_transaction():
    keyed = bill.using(unique=Unique(SECRET, scope="always"))
    handle = keyed.enqueue(7)
    drain()
    erase()
    with transaction.atomic(), connection.cursor() as cursor:
        cursor.execute("SET TRANSACTION ISOLATION LEVEL SERIALIZABLE")
        assert keyed.enqueue(7).id == handle.id


@job(kind="places.race")
def race(ctx, customer: int):
    ctx.first(one=lambda: ctx.wait_signal("a", scope=SECRET), other=lambda: ctx.wait_signal("b"))


@pytest.mark.release
def test_a_wait_for_several_signals_leaves_no_scope():
    race.enqueue(7)
    drain()
    assert find_text(SECRET)
    assert "ERROR" not in erase()
    assert not find_text(SECRET)


@job(kind="places.member")
def member(ctx, customer: int):
    ctx.wait_signal("go")


@pytest.mark.release
def test_the_signals_of_a_workflow_go_with_its_last_member(admin_client):
    flow = Workflow()
    for pk in (7, 8):
        flow.add(f"member-{pk}", member, customer=pk)
    workflow = flow.enqueue()
    with transaction.atomic():
        workflow.signal("go", SECRET)
    drain()
    assert f"The scope {workflow.scope!r} keeps its signals" in erase()
    assert find_text(SECRET)
    pages = (admin_client.get(f"/admin/belay/job/{one.id}/", follow=True) for one in workflow.jobs())
    assert [(page.status_code, SECRET in page.text) for page in pages] == [(200, False), (200, True)]
    assert "keeps" not in erase(8)
    assert not find_text(SECRET)


@dataclass
class Order:
    line: Line
    notes: dict[str, int]


@job(kind="places.export")
def export(customer: UUID | int | list[int] | None = None, text: str = ""): ...


@job(kind="places.by_text")
def by_text(customer: str): ...


@job(kind="places.ship")
def ship(orders: list[Order], customer: int | None = None): ...


ID = "6f9619ff-8b86-4011-b42d-00c04fc964ff"


def order(pk):
    return Order(Line(pk), {"customer": 9})


@pytest.mark.parametrize(
    ("start", "value", "outcome"),
    [
        (lambda: export.enqueue(UUID(ID)), ID.upper(), "erased"),
        (lambda: by_text.enqueue(ID.upper()), ID, "erased"),
        (lambda: by_text.enqueue("cus_ab"), "cus_AB", "unmatched"),
        (lambda: ship.enqueue([order(7)]), 7, "erased"),
        (lambda: ship.enqueue([order(7)]), 9, "unmatched"),
        (lambda: ship.enqueue([order(7)], 8), 7, "unmatched"),
        (lambda: ship.enqueue([order(7), order(8)]), 7, "listed"),
        (lambda: export.enqueue([7, 8]), 7, "listed"),
        (lambda: export.using(encrypted=True).enqueue([7, 8]), 7, "listed"),
        (lambda: export.enqueue([7, 8]), 9, "unmatched"),
        (lambda: export.enqueue([7, 7]), 7, "erased"),
    ],
)
@pytest.mark.release
def test_which_values_match(start, value, outcome):
    handle = start()
    output = erase(value)
    found = {
        "erased": is_erased(handle),
        "listed": f"Job {handle.id} remains" in output,
        "unmatched": "No job or schedule has these tags" in output,
    }
    assert [name for name in found if found[name]] == [outcome]
    assert ("ERROR" in output, handle.state == "cancelled") == (outcome == "listed", outcome == "erased")


def test_a_search_that_matches_nothing_says_so():
    out = StringIO()
    call_command("belay_jobs", "erase", f"--search={SECRET}", stdout=out, stderr=out)
    assert "No job matches." in out.getvalue()


@pytest.mark.release
def test_a_schedule_whose_list_has_the_value_is_listed():
    schedules.put("report", "@hourly", export, input={"customer": [7, 8]})
    assert "Schedule 'report' remains" in erase()
    assert [one.name for one in schedules.list()] == ["report"]
