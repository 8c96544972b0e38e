"""Batches in the form that the Elixir SDK writes, and completion jobs that it runs."""

from __future__ import annotations

import json
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any

import pytest
from asgiref.sync import async_to_sync

from django_belay import Batch, Chunk, Workflow, batches, client, conf, job
from django_belay.contract.encryption import encrypt
from django_belay.contract.job import JSON, NewJob
from django_belay.exceptions import InvalidInput
from django_belay.testing import assert_enqueued, drain, override_belay
from django_belay.workflows import call_kind
from tests.integration.manual_worker import storage

pytestmark = pytest.mark.django_db

INPUT = {"to": 7, "batch_id": "b1"}


@pytest.fixture(autouse=True)
def encryption_key() -> Iterator[None]:
    with override_belay(ENCRYPTION_KEYS=[bytes(range(32))]):
        yield


@dataclass
class Item:
    to: int


@job(kind="callback.sync")
def notify(to: int) -> int:
    return to


@job(kind="callback.async")
async def notify_async(to: int) -> int:
    return to


@job(kind="callback.chunk", queue="callback_chunks", chunk=Chunk(size=2))
def notify_chunk(items: list[Item]) -> list[int]:
    return [item.to for item in items]


@job(kind="callback.declared")
def declared(to: int, batch_id: str = "") -> dict[str, Any]:
    return {"to": to, "batch_id": batch_id}


@job(kind="callback.keywords")
def keywords(**arguments: Any) -> dict[str, Any]:
    return arguments


def encrypted(value: JSON) -> JSON:
    return encrypt(json.dumps(value).encode(), conf.get().encryption_keys)


def insert_elixir_batch(kind: str = notify.kind, input: JSON = INPUT) -> batches.BatchHandle:
    names = ("item-0", "item-1")
    rows = [
        NewJob(kind=notify.kind, input={"to": n}, workflow_id="b1", wf_name=name)
        for n, name in enumerate(names)
    ]
    callback = NewJob(
        kind=kind,
        input=input,
        state="held",
        workflow_id="b1",
        wf_name="on-complete",
        wf_deps=names,
        wf_ignore=("failed", "cancelled"),
    )
    storage().insert_jobs([*rows, callback], now=datetime.now(UTC))
    return batches.get("b1")


def test_handle_recognizes_elixir_completion_job() -> None:
    handle = insert_elixir_batch()
    drain(limit=2)
    progress = handle.progress()
    assert (progress.total, progress.is_complete, progress.on_complete) == (2, True, "ready")
    assert handle.on_complete.job.wf_name == "on-complete"
    assert async_to_sync(handle.aon_complete)().id == handle.job("on-complete").id
    drain(raise_failures=True)
    assert handle.progress().is_finished
    assert handle.results() == {"item-0": 0, "item-1": 1}


def test_cancel_keeps_elixir_completion_job() -> None:
    handle = insert_elixir_batch()
    handle.cancel()
    assert handle.status().states == {"item-0": "cancelled", "item-1": "cancelled", "on-complete": "ready"}
    handle.cancel(on_complete=True)
    assert handle.on_complete.state == "cancelled"


@pytest.mark.first_case
@pytest.mark.parametrize("is_encrypted", [False, True], ids=["plain", "encrypted"])
@pytest.mark.parametrize(
    ("name", "result"), [("sync", 7), ("async", 7), ("chunk", 7), ("declared", INPUT), ("keywords", INPUT)]
)
def test_batch_id_is_passed_only_if_accepted(name: str, result: JSON, is_encrypted: bool) -> None:
    handle = insert_elixir_batch(f"callback.{name}", encrypted(INPUT) if is_encrypted else INPUT)
    assert_enqueued(f"callback.{name}", to=7)
    drain(raise_failures=True)
    assert handle.on_complete.result(timeout=0) == result
    if name != "chunk":
        assert client.replay(handle.on_complete.id).matches


@pytest.mark.parametrize(
    ("member", "input", "unexpected"),
    [
        ("item-0", INPUT, "batch_id"),
        ("on-complete", {**INPUT, "batch_id": "other"}, "batch_id"),
        ("on-complete", {**INPUT, "color": "red"}, "color"),
    ],
)
def test_other_unexpected_arguments_are_rejected(member: str, input: JSON, unexpected: str) -> None:
    flow = Workflow(id="b1")
    flow.add(member, call_kind(notify.kind, input))
    flow.enqueue()
    with pytest.raises(InvalidInput, match=unexpected):
        drain(raise_failures=True)


def test_foreign_completion_job_receives_batch_id() -> None:
    callback = call_kind("MyApp.Notify", {"to": 7}, partition_key=lambda to: f"user:{to}")
    for handle in (Batch(callback).enqueue(), Batch(callback).enqueue()):
        row = handle.on_complete.job
        assert (row.input, row.partition_key) == ({"to": 7, "batch_id": handle.id}, "user:7")
    for input in ({"batch_id": "mine"}, encrypted({"to": 7})):
        assert Batch(call_kind("MyApp.Notify", input)).enqueue().on_complete.job.input == input


def test_python_completion_job_named_by_kind_runs() -> None:
    handle = Batch(call_kind(notify.kind, {"to": 7})).enqueue()
    drain(raise_failures=True)
    assert handle.on_complete.result(timeout=0) == 7
