"""``encrypted=True`` covers a job's data, and whoever has the key still reads it."""

import base64
import itertools
import os
import re
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from contextvars import copy_context

import pytest
from asgiref.sync import async_to_sync
from django.db import transaction

from django_belay import Chunk, Workflow, approvals, client, job, step
from django_belay.contract.encryption import is_encrypted
from django_belay.engine.durable.calls.side_effects import SideEffects
from django_belay.exceptions import InvalidInput, JobFailed, KeyUnavailable, StepTooLarge
from django_belay.inspection.waiting import wait_for_index
from django_belay.models import Event, Job, Signal, Step
from django_belay.records.encrypted_data import encrypt_value
from django_belay.records.messages import digest
from django_belay.steps import current_step
from django_belay.streams import stream_events
from django_belay.testing import drain, override_belay, simulated_time
from django_belay.workflows import call_kind
from tests.integration import markers
from tests.integration.manual_worker import storage

pytestmark = [pytest.mark.django_db, pytest.mark.usefixtures("restore_registry")]
committed = pytest.mark.django_db(transaction=True)

IBAN = "DE89370400440532013000"
OLD, NEW = b"o" * 32, b"n" * 32
kinds = (f"encrypted.job{n}" for n in itertools.count())
calls = []


@pytest.fixture(autouse=True)
def clock():
    calls.clear()
    with override_belay(ENCRYPTION_KEYS=[OLD]), simulated_time() as clock:
        yield clock


def define(function=lambda iban="": iban, **options):
    return job(kind=next(kinds), **options)(function)


def finish(handle):
    drain(with_scheduled=True)
    assert handle.refresh().state == "succeeded", handle.job.errors
    return handle.result()


@step
def refund(iban: str, result: str) -> None:
    calls.append(f"refund {result}")


@step(undo=refund)
def charge(iban: str) -> str:
    calls.append("charge")
    return iban.lower()


@step
def notify(iban: str) -> str:
    calls.append("notify")
    return current_step().idempotency_key


@job(kind="encrypted.echo")
def echo(iban: str) -> str:
    return iban


secret_echo = echo.using(encrypted=True)


@job(kind="encrypted.inbox", encrypted=True)
def inbox(ctx):
    for number in itertools.count():
        message = ctx.receive()
        ctx.step(f"note-{number}", calls.append, f"received {message.payload}")
        ctx.reply(message, message.payload)


@job(kind="encrypted.busy", encrypted=True)
def busy(ctx, iban: str, recipient: int):
    """Make every kind of call that has a hash of its arguments."""
    charge(iban), notify(iban), ctx.step("named", str, iban)
    ctx.emit(iban), ctx.publish(iban), echo.using(encrypted=True).enqueue(iban)
    client.signal(recipient, "note", iban)
    receipt = client.send(recipient, iban)
    ctx.call(echo, iban), ctx.map_children("all", echo, [{"iban": iban}])
    ctx.wait_signal("go")
    return [receipt.reply(timeout=0), ctx.steering()]


#: What stays readable: names and keys, by which the storage finds things, and what isn't an encrypted job's.
READABLE = {
    "names": "step-name sleep-name spawn-name signal-name awaited-name awaited-scope workflow-id member-name",
    "keys": "address unique-key always-key window-key replacing-key partition-key",
    "for operators": "meta cancel-reason approver",
    "for any job that reads the scope": "scope-signal workflow-signal",
    "of a job that is not a child": "enqueued-argument enqueued-result",
}


@committed
@pytest.mark.release
def test_only_names_keys_and_shared_data_stay_readable():
    with override_belay(**markers.SETTINGS):
        markers.store_markers(encrypted=True)
        assert markers.find_markers().keys() == set(" ".join(READABLE.values()).split())


@committed
def test_records_have_no_readable_hash():
    handle = busy.enqueue(IBAN, inbox.enqueue().id)
    drain()
    assert handle.refresh().state == "awaiting"
    values = b" ".join(one.value for one in client.get_steps(handle.id)).decode()
    readable = re.sub(
        r'"(\$enc\w*|settled)":"[^"]+"', "", values
    )  # The latter is a hash of encrypted errors.
    assert re.findall('"[0-9a-f]{8,}', readable) == []
    assert markers.find_text(IBAN) == markers.find_text(IBAN.lower()) == set()


def test_name_of_a_thread_needs_the_jobs_key():
    def work(ctx, iban: str):
        with ThreadPoolExecutor(1) as pool:
            pool.submit(copy_context().run, notify, iban).result()
        ctx.step("next", str)
        ctx.wait_signal("go")

    function, names = define(work), set()
    for key, encrypted in (OLD, False), (NEW, True), (OLD, True):
        with override_belay(ENCRYPTION_KEYS=[key]):
            handle = function.using(encrypted=encrypted).enqueue(IBAN)
            drain()
        names.add(handle.steps()[0].name)
    assert len(names) == 3
    with override_belay(ENCRYPTION_KEYS=[NEW, OLD]):
        for one in handle, handle.fork("next"):
            one.signal("go")
            finish(one)
    assert calls == ["notify"] * 3


@pytest.mark.parametrize("encrypted", [False, True])
def test_id_of_a_message_needs_the_senders_key(monkeypatch, encrypted):
    keys = []
    monkeypatch.setattr("django_belay._api.messages.digest", lambda key: keys.append(key) or digest(key))
    recipient = inbox.enqueue()
    sender = define(lambda: client.send(recipient.id, IBAN) and None, encrypted=encrypted).enqueue()
    drain()
    [receipt] = storage().list_signals("$receipt")
    guessable = {digest(key) for key in keys if key.startswith(f"{sender.id}:")}
    assert (receipt.name.partition(":")[2] in guessable) is not encrypted


@committed
def test_waiting_job_survives_a_rotation():
    recipient = inbox.enqueue()
    handle = busy.enqueue(IBAN, recipient.id)
    drain()
    with override_belay(ENCRYPTION_KEYS=[NEW, OLD]):
        handle.steer("left"), handle.signal("go")
        assert finish(handle) == [IBAN, "left"]
        assert [event.payload for event in handle.events()] == [IBAN]
    assert sorted(calls) == ["charge", "notify", f"received {IBAN}"]
    assert len(client.list_jobs(kind="encrypted.echo")) == 3


def test_message_without_a_record_is_not_sent_again_after_a_rotation(monkeypatch):
    monkeypatch.setattr(SideEffects, "begin", lambda *_, **__: lambda *_: None)  # As after a crash.
    recipient = inbox.enqueue()

    def send(ctx):
        client.send(recipient.id, IBAN)
        ctx.wait_signal("go")

    handle = define(send, encrypted=True).enqueue()
    drain()
    with override_belay(ENCRYPTION_KEYS=[NEW, OLD]):
        handle.signal("go")
        finish(handle)
    assert calls == [f"received {IBAN}"]


def test_continuation_keeps_its_published_value_after_the_key_is_retired():
    def loop(ctx, number: int = 0):
        if number == 0:
            ctx.publish(IBAN)
        ctx.wait_signal("go")
        ctx.continue_as_new(number=number + 1)

    handle = define(loop, encrypted=True).enqueue()
    for keys in [OLD], [NEW, OLD]:
        with override_belay(ENCRYPTION_KEYS=keys):
            handle.signal("go"), drain()
    with override_belay(ENCRYPTION_KEYS=[NEW]):
        assert handle.published() == IBAN


@committed
def test_readers_decrypt():
    def work(ctx, iban: str) -> str:
        ctx.emit(iban), ctx.publish(iban)
        return ctx.step("load", str, ctx.wait_signal("go"))

    function = define(work, encrypted=True)
    flow = Workflow()
    flow.add("work", function, iban=IBAN)
    workflow = flow.enqueue()
    [handle] = workflow.jobs()
    handle.signal("go", IBAN)
    parent = define(lambda ctx: ctx.call(secret_echo, IBAN) == IBAN).enqueue()
    assert finish(handle) == IBAN
    assert parent.result() is True
    assert client.replay(handle.id).matches
    fork = handle.fork("load")
    wait_for_index()
    row = Job.objects.get(pk=handle.id)
    found = {
        "fork": finish(fork),
        "async": async_to_sync(handle.aresult)(timeout=5),
        "typed": handle.typed_result(),
        "workflow": workflow.results()["work"],
        "published": handle.published(),
        "events": handle.events()[0].payload,
        "stream": next(iter(stream_events(handle))).payload,
        "steps": handle.steps()[-1].value,
        "wait": handle.steps()[0].value["payload"],
        "signals": handle.signals()[-1].payload,
        "Job": row.decoded_result,
        "Step": Step.objects.get(job=row, name="load").decoded_value,
        "Event": Event.objects.get(job=row).payload,
        "Signal": Signal.objects.values_list("payload", flat=True).get(name="go"),
    }
    assert found == dict.fromkeys(found, IBAN)
    assert markers.find_text(IBAN) == set()
    with override_belay(ENCRYPTION_KEYS=[NEW]):
        for read in handle.result, handle.published, handle.events, workflow.results:
            with pytest.raises(InvalidInput, match="ENCRYPTION_KEYS"):
                read()
        assert list(handle.steps()[-1].value) == list(row.decoded_result) == ["$encrypted"]


@pytest.mark.parametrize("settles", [False, True])
def test_undo_gets_the_result_unless_the_job_has_called_it(settles):
    def order(ctx, iban: str):
        receipt = charge(iban)
        if settles:
            refund(iban, receipt)
        ctx.fail("Sold out.")

    define(order, encrypted=True).enqueue(IBAN)
    drain(with_scheduled=True)
    assert calls == ["charge", f"refund {IBAN.lower()}"]


def test_approval_is_listed_and_answered():
    def ask(iban: str):
        decision = approvals.request(f"Pay {iban}?", form=markers.NoteForm, initial={"note": iban})
        return [decision.comment, decision.data]

    handle = define(ask, encrypted=True).enqueue(IBAN)
    drain()
    with override_belay(ENCRYPTION_KEYS=[NEW]):
        assert [(one.prompt, one.initial) for one in approvals.pending()] == [("(encrypted)", {})]
    assert [(one.prompt, one.initial) for one in approvals.pending()] == [(f"Pay {IBAN}?", {"note": IBAN})]
    approvals.approve(handle.id, by="ann", comment="Fine", data={"note": "Paid"})
    assert finish(handle) == ["Fine", {"note": "Paid"}]


def test_continuation_does_not_inherit_a_raw_answer():
    def loop(ctx, is_first: bool = True):
        if is_first:
            ctx.continue_as_new(is_first=False)
        approvals.request("Pay?")

    handle = define(loop, encrypted=True).enqueue()
    handle.signal("approval#1", {"approved": True, "by": "ann"})
    drain()
    assert len(approvals.pending(handle.id)) == 1
    handle.signal("approval#1", {"approved": True, "by": "ann"})
    finish(handle)


@pytest.mark.parametrize("kind", ["plain", "foreign"])
def test_signal_and_message_stay_plain_for_a_job_that_may_not_decrypt_them(kind):
    handle = echo.enqueue(IBAN) if kind == "plain" else client.enqueue_job("Elixir.Bank", {}, encrypted=True)
    handle.signal("go", IBAN), handle.send(IBAN)
    [message] = storage().list_signals("$inbox")
    assert storage().find_signal([f"job:{handle.id}"], "go").payload == message.payload["payload"] == IBAN


@committed
def test_signal_and_message_to_an_uncommitted_job_are_encrypted():
    function = define(lambda ctx: [ctx.wait_signal("go"), ctx.receive().payload], encrypted=True)
    with transaction.atomic():
        handle = function.enqueue()
        handle.signal("go", IBAN), handle.send(IBAN)
        receipt = inbox.using(unique="ann").send(IBAN)
    assert finish(handle) == [IBAN, IBAN]
    assert receipt.reply(timeout=0) == IBAN
    assert markers.find_text(IBAN) == set()


def test_ciphertext_is_refused_as_a_plain_value():
    """Its readers would otherwise decrypt it for whoever sent it."""
    ciphertext = encrypt_value(IBAN, [OLD])
    handle = define(lambda: ciphertext).enqueue()
    with pytest.raises(InvalidInput, match="reserved"):
        handle.signal("go", ciphertext)
    lookalike = define(lambda: {"$encrypted": "no"}).enqueue()
    in_step = define(lambda ctx: ctx.step("copy", dict, ciphertext) == ciphertext, encrypted=True).enqueue()
    assert finish(lookalike) == {"$encrypted": "no"}
    assert in_step.result() is True
    assert handle.refresh().state == "failed"


@pytest.mark.parametrize("is_random", [False, True])
def test_value_that_fits_a_plain_step_fits_unless_it_is_random(is_random):
    text = base64.b85encode(os.urandom(830_000)).decode() if is_random else IBAN * 47_000

    def work(ctx):
        with suppress(StepTooLarge):
            return ctx.step("load", lambda: text) == text

    handle = define(work, encrypted=True).enqueue()
    assert finish(handle) is (None if is_random else True)
    assert all(len(one.value) <= 2**20 for one in client.get_steps(handle.id))


# Child jobs

PARTITIONED = {"default": 5, "banks": {"limit": 5, "global_limit": 1, "partition": ("input", "iban")}}
CHILDREN = {
    "function": (lambda: echo, True),
    "kind name": (lambda: "encrypted.echo", True),
    "call_kind()": (lambda: call_kind("encrypted.echo"), True),
    "chunk": (lambda: define(lambda items: None, chunk=Chunk(size=2)), True),
    "chosen serial key": (lambda: echo.using(serial="ledger"), True),
    "partitioned by another argument": (lambda: define(lambda: None, queue="banks"), True),
    "using(encrypted=False)": (lambda: echo.using(encrypted=False), False),
    "@job(encrypted=False)": (lambda: define(encrypted=False), False),
    "derived serial key": (lambda: echo.using(serial=True), False),
    "partitioned by its argument": (lambda: echo.using(queue="banks"), False),
    "another SDK's": (lambda: call_kind("Elixir.Bank"), False),
}


@pytest.mark.first_case
@pytest.mark.parametrize("name", CHILDREN)
def test_child_inherits_encryption(name):
    get_child, inherits = CHILDREN[name]
    child, input = get_child(), {} if "another argument" in name else {"iban": IBAN}
    parent = define(lambda ctx: ctx.spawn("child", child, input))
    with override_belay(QUEUES=PARTITIONED):
        handles = [parent.using(encrypted=one).enqueue() for one in (True, False)]
        drain("default")
    children = [client.get_row(handle.result()) for handle in handles]
    assert [is_encrypted(one.input) for one in children] == [inherits, False]


@pytest.mark.first_case
@committed
@pytest.mark.parametrize(
    ("parents", "childs", "is_shown"),
    [(True, None, True), (True, False, True), (True, True, False), (False, True, False)],
)
def test_inherited_encryption_does_not_hide_a_childs_error_from_its_parent(parents, childs, is_shown):
    child = define(lambda ctx: ctx.fail(IBAN), **({} if childs is None else {"encrypted": childs}))

    def pay(ctx):
        try:
            ctx.call(child)
        except JobFailed as error:
            calls.append(IBAN in str(error))
            raise

    handle = define(pay, encrypted=parents).enqueue()
    drain()
    assert (handle.refresh().state, calls) == ("failed", [is_shown])
    assert bool(markers.find_text(IBAN)) == (childs is False)


# Key services


class KeyService:
    def __init__(self, key=OLD):
        self.key, self.calls, self.is_down = key, 0, False

    def __call__(self):
        self.calls += 1
        if self.is_down:
            raise ConnectionError
        return self.key


@pytest.mark.parametrize("is_async", [False, True])
def test_run_reads_its_key_once(is_async, caplog):
    def work(ctx, iban: str):
        for _ in range(3):
            charge(iban), ctx.emit(iban), echo.using(encrypted=True, queue="mail").enqueue(iban)
            markers.logger.warning("Charged.")
        service.is_down = True
        charge(iban)
        return iban

    async def work_async(ctx, iban: str):
        await ctx.emit(iban)
        service.is_down = True
        return await ctx.step("charge", str, iban)

    with override_belay(ENCRYPTION_KEYS=[service := KeyService()]):
        handle = define(work_async if is_async else work, encrypted=True).enqueue(IBAN)
        service.calls = 0
        drain("default")
        assert (handle.refresh().state, handle.job.attempt, service.calls) == ("succeeded", 1, 1)


@pytest.mark.parametrize("outage", ["unavailable", "unknown"])
def test_resumed_job_without_its_key_continues_once_it_is_back(outage):
    """Neither undoes its work. An unknown key freezes even a job that has no undo."""

    def order(ctx, iban: str):
        charge(iban) if outage == "unavailable" else ctx.step("charge", calls.append, "charge")
        ctx.sleep("nap", 5)
        return notify(iban) and iban

    with override_belay(ENCRYPTION_KEYS=[service := KeyService()]):
        handle = define(order, encrypted=True, max_attempts=1).enqueue(IBAN)
        drain()
        service.is_down, service.key = outage == "unavailable", NEW
        with suppress(InvalidInput, KeyUnavailable):
            drain(with_scheduled=True)
        assert handle.refresh().state == "paused"
        service.is_down, service.key = False, OLD
        handle.unfreeze()
        assert finish(handle) == IBAN
    assert calls == ["charge", "notify"]


def test_job_cannot_catch_the_error_of_a_childs_key():
    def order(ctx):
        try:
            return ctx.call(secret_echo.using(queue="mail"), IBAN)
        except Exception:
            notify("The child job has failed.")

    with override_belay(ENCRYPTION_KEYS=[service := KeyService()]):
        handle = define(order).enqueue()
        drain("default"), drain("mail")
        service.is_down = True
        drain("default")
        service.is_down = False
        assert finish(handle) == IBAN
    assert calls == []
