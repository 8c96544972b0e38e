"""Everything that is stored has a limit, and a job that is refused for good uses no further attempts."""

from __future__ import annotations

import secrets
from collections.abc import Callable, Iterator
from datetime import UTC, datetime, timedelta
from itertools import repeat
from typing import Any
from unittest import mock

import pytest
from asgiref.sync import async_to_sync
from django.utils import translation

from django_belay import Batch, Chunk, JobContext, Unique, Workflow, approvals, client, conf, job, schedules
from django_belay._api.enqueue import JobBuilder
from django_belay.contract import refusals
from django_belay.contract.job import Lease, NewJob
from django_belay.contract.outcome import Succeeded
from django_belay.exceptions import InvalidInput, InvalidWorkflow, PayloadTooLarge
from django_belay.inputs import iterators
from django_belay.models import Job
from django_belay.storage.base import Ack
from django_belay.storage.postgres import acks, insert
from django_belay.testing import drain, override_belay
from django_belay.workflows import call_kind
from tests.integration.manual_worker import claim, storage

pytestmark = [pytest.mark.release, pytest.mark.django_db]
LARGE = "x" * 2_000_000
NAN = float("nan")


@job
def child(value: Any = None) -> None: ...


def add_replacing(_: JobContext) -> None:
    workflow = Workflow()
    workflow.add("only", child.using(unique=Unique("key", replace=True)))
    workflow.enqueue()


def add_twice(_: JobContext) -> None:
    workflow = Workflow()
    workflow.add("same", child)
    workflow.add("same", child)


def reply(ctx: JobContext) -> None:
    client.send(ctx.id)
    ctx.reply(ctx.receive(), LARGE)


#: Each call, and a part of its error.
REFUSED: dict[str, tuple[Callable[[Any], object], str]] = {
    "NaN input": (lambda ctx: child.enqueue(NAN), "input.value"),
    "unknown argument": (lambda ctx: child.enqueue(other=1), "other"),
    "input": (lambda ctx: child.enqueue(LARGE), "MAX_INPUT_BYTES"),
    "NaN in a step": (lambda ctx: ctx.step("send", lambda: child.enqueue(NAN)), "input.value"),
    "meta": (lambda ctx: child.using(meta={"a": LARGE}).enqueue(), "meta is"),
    "child's meta": (lambda ctx: ctx.spawn("s", child.using(meta={"a": LARGE})), "meta is"),
    "child's input": (lambda ctx: ctx.call(child, NAN), "value"),
    "next input": (lambda ctx: ctx.continue_as_new(case=LARGE), "MAX_INPUT_BYTES"),
    "endless spawn": (lambda ctx: ctx.spawn_many("s", child, repeat({})), "50,000"),
    "unique key": (lambda ctx: child.using(unique="k" * 2001).enqueue(), "2,000"),
    "partition key": (lambda ctx: child.using(partition_key=lambda: "k" * 2001).enqueue(), "2,000"),
    "run_after": (lambda ctx: child.using(run_after=timedelta.max).enqueue(), "9999"),
    "member": (add_twice, "already has a member"),
    "replacing member": (add_replacing, "cannot replace"),
    "result": (lambda ctx: ["x" * 2**20] * 140, "The result is at least"),
    "step value": (lambda ctx: ctx.step("s", lambda: ["x" * 2**20] * 140), "value is at least"),
    "step name": (lambda ctx: ctx.step("s" * 256, str), "255"),
    "NaN event": (lambda ctx: ctx.emit(NAN), "payload"),
    "event": (lambda ctx: ctx.emit(LARGE), "MAX_SIGNAL_BYTES"),
    "published value": (lambda ctx: ctx.publish(LARGE), "MAX_SIGNAL_BYTES"),
    "signal": (lambda ctx: client.signal("scope", "go", LARGE), "MAX_SIGNAL_BYTES"),
    "signal name": (lambda ctx: client.signal("scope", "n" * 1001), "1,000"),
    "awaited name": (lambda ctx: ctx.wait_signal("n" * 1001), "1,000"),
    "message": (lambda ctx: client.send(ctx.id, LARGE), "MAX_SIGNAL_BYTES"),
    "message key": (lambda ctx: client.send(ctx.id, key="k" * 1001), "1,000"),
    "reply": (reply, "MAX_SIGNAL_BYTES"),
    "prompt": (lambda ctx: approvals.request(LARGE), "MAX_STEP_BYTES"),
    "reason": (lambda ctx: client.cancel(ctx.id, reason="r" * 1001), "1,000"),
    "schedule's meta": (
        lambda ctx: schedules.put("s", "* * * * *", child, meta={"a": LARGE}),
        "meta is",
    ),
    "snooze": (lambda ctx: ctx.snooze(1e12), "36,600 days"),
    "NaN snooze": (lambda ctx: ctx.snooze(NAN), "duration"),
    "sleep": (lambda ctx: ctx.sleep("s", 1e12), "36,600 days"),
    "wake time": (lambda ctx: ctx.sleep("s", datetime.max.replace(tzinfo=UTC)), "36,600 days"),
    "timeout": (lambda ctx: ctx.receive(1e12), "36,600 days"),
    "debit": (lambda ctx: ctx.debit(2**31), "2,147,483,647"),
}


@job(backoff=[0])
def attempt(ctx: JobContext, case: str) -> Any:
    return REFUSED[case][0](ctx)


@pytest.mark.parametrize("case", REFUSED)
def test_refusal_uses_one_attempt(case: str) -> None:
    handle = attempt.enqueue(case)
    drain()
    row = storage().get_job(handle.id)
    assert (row.state, row.attempt, Job.objects.count()) == ("failed", 1, 1), row.errors
    assert REFUSED[case][1] in row.errors[-1]["error"]


@job(chunk=Chunk(size=1, gather=0), backoff=[0])
def snoozing_chunk(ctx, items: list[dict]) -> None:
    ctx.snooze(1e12)


def test_chunk_job_cannot_snooze_for_too_long() -> None:
    handle = snoozing_chunk.enqueue()
    drain()
    [error] = storage().get_job(handle.id).errors
    assert "36,600 days" in error["error"]


@job(backoff=[0])
def typed(number: int) -> None: ...


def test_input_that_cannot_be_read_is_still_retried() -> None:
    """A deployment may fix this."""
    [row] = storage().insert_jobs(
        [NewJob(typed.kind, input={"number": "one"}, max_attempts=2)], now=conf.clock().now()
    )
    drain()
    assert storage().get_job(row.job_id).attempt == 2


def capture() -> dict[str, str]:
    return {"body": LARGE}


def test_captured_meta_has_the_same_limit() -> None:
    with override_belay(META=[f"{__name__}.capture"]), pytest.raises(PayloadTooLarge, match="meta"):
        child.enqueue()
    assert child.using(meta={"body": LARGE[:1_000_000]}).enqueue().id


@job
def report(job_id: int) -> None: ...


@job(on_failure=report)
def continuing(ctx: JobContext, number: int, padding: str = "") -> None:
    ctx.step("measure", lambda: len(ctx.meta["body"]))
    if not number:
        ctx.continue_as_new(number=1)
    ctx.fail("done")


def test_stored_job_above_the_limits_continues_fails_and_forks() -> None:
    old = NewJob(continuing.kind, input={"number": 0, "padding": LARGE}, meta={"body": LARGE})
    [row] = storage().insert_jobs([old], now=conf.clock().now())
    drain()
    client.fork(row.job_id)
    drain()
    failed = Job.objects.filter(state="failed")
    assert [one.errors[-1]["error"] for one in failed] == ["done", "done"]
    assert Job.objects.filter(kind=report.kind, state="succeeded").count() == 2


def test_endless_iterators_are_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(refusals, "MAX_JOBS", 3)
    for call in (child.enqueue_many, lambda inputs: Batch().add_many(child, inputs)):
        with pytest.raises(InvalidInput, match="more than 3"):
            call(repeat({}))
    batch = Batch()
    batch.add_many(child, [{}] * 3)
    batch.add(child)
    with pytest.raises(InvalidWorkflow, match="at most 3"):
        batch.enqueue()
    child.enqueue_many(repeat({}, 3))
    child.enqueue_many([{}] * 4)
    assert Job.objects.count() == 7


def test_endless_iterator_is_refused_before_its_jobs_are_built(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(refusals, "MAX_JOBS", 1_500)
    for call in (child.enqueue_many, async_to_sync(child.aenqueue_many)):
        with (
            mock.patch.object(JobBuilder, "make", autospec=True, side_effect=JobBuilder.make) as make,
            pytest.raises(InvalidInput, match="more than 1,500"),
        ):
            call(repeat({}))
        assert make.call_count == 1_000
    assert not Job.objects.exists()


def test_key_function_sees_the_state_in_which_its_input_was_yielded(monkeypatch: pytest.MonkeyPatch) -> None:
    def inputs() -> Iterator[dict[str, Any]]:
        for language in ("de", "fr", "es"):
            with translation.override(language):
                yield {}

    monkeypatch.setattr(iterators, "READ_AHEAD_FROM", 0)
    assert len(child.using(unique=translation.get_language).enqueue_many(inputs()).new_ids) == 3


def test_batch_can_go_on_with_an_iterator_after_an_invalid_input(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(iterators, "READ_AHEAD_FROM", 0)
    batch, inputs = Batch(), iter([{}, {"unknown": 1}, {}])
    with pytest.raises(InvalidInput):
        batch.add_many(child, inputs)
    batch.add_many(child, inputs)
    batch.enqueue()
    assert Job.objects.count() == 2


def test_batch_is_unchanged_by_too_many_inputs(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(refusals, "MAX_JOBS", 3)
    batch = Batch()
    batch.add(child)
    for member in (child, call_kind("Other.Job")):
        with pytest.raises(InvalidInput, match="more than 3"):
            batch.add_many(member, repeat({}))
        with pytest.raises(InvalidWorkflow, match="at most 3"):
            batch.add_many(member, [{}] * 3)
    batch.enqueue()
    assert Job.objects.count() == 1


@pytest.mark.postgres
def test_statement_that_would_drop_the_connection_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(insert, "MAX_INSERT_BYTES", 1_000)
    with pytest.raises(PayloadTooLarge):
        child.enqueue_many([{"value": "é" * 300}] * 2)


@job(timeout=1e300, expires=1e300, wait_in_place=1e300, unique=Unique(True, within=1e300))
def patient(ctx: JobContext) -> str:
    return ctx.step("s", lambda: "done")


def test_longer_options_count_as_the_longest_wait() -> None:
    handle = patient.enqueue()
    drain()
    assert handle.result() == "done"


@job
def ending(ctx: JobContext, method: str) -> None:
    getattr(ctx, method)("why\0 " * 1_000_000)


@pytest.mark.parametrize(("method", "state"), [("cancel", "cancelled"), ("fail", "failed")])
def test_own_reason_is_shortened(method: str, state: str) -> None:
    handle = ending.enqueue(method)
    drain()
    row = storage().get_job(handle.id)
    assert (row.state, len(str(row.errors)) < 5_000) == (state, True)


@job
def nesting(ctx: JobContext, names: list[str]) -> None:
    def nest(depth: int) -> None:
        if depth:
            return ctx.step(names[depth], lambda: nest(depth - 1))
        ctx.spawn(names[0], child)
        return ctx.sleep(names[0], 0)

    nest(len(names) - 1)


def test_longest_names_and_keys_fit() -> None:
    def build_name(length: int = 255) -> str:  # It can't be compressed.
        return "".join(chr(0x20000 + secrets.randbelow(40_000)) for _ in range(length))

    name = build_name()
    nesting.enqueue([build_name() for _ in range(5)])
    child.using(serial=build_name(5_000), unique=build_name(500), partition_key=name).enqueue()
    child.using(debounce=0).using(priority=-(2**31)).enqueue(build_name(5_000))
    workflow = Workflow(build_name())
    workflow.add(name, child)
    workflow.enqueue()
    drain()
    assert [(row.state, row.errors) for row in Job.objects.all()] == [("succeeded", [])] * 5


@pytest.mark.postgres
def test_large_results_are_written_in_separate_statements(monkeypatch: pytest.MonkeyPatch) -> None:
    child.enqueue_many([{}] * 5)
    group = [Ack(lease=Lease.from_job(row), outcome=Succeeded(b"1" * 40)) for row in claim()]
    sizes, send = [], acks._send_simple
    monkeypatch.setattr(acks, "MAX_RESULT_BYTES", 100)
    monkeypatch.setattr(
        acks,
        "_send_simple",
        lambda session, part, **kwargs: sizes.append(len(part)) or send(session, part, **kwargs),
    )
    storage().ack_group(group, now=conf.clock().now())
    assert (max(sizes), Job.objects.filter(state="succeeded").count()) == (2, 5)


@job
def download(megabytes: int) -> str:
    return "x" * (megabytes * 2**20)


@pytest.mark.journal
@pytest.mark.parametrize("megabytes", [5, 20])
def test_journal_has_a_lower_limit_for_results(megabytes: int) -> None:
    handle = download.enqueue(megabytes)
    drain()
    row = storage().get_job(handle.id)
    assert (row.state, row.attempt) == ("failed", 1)
