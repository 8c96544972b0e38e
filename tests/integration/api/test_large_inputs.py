"""An input far over ``MAX_INPUT_BYTES`` never reaches orjson, which crashes if it runs out of memory."""

from contextlib import suppress

import orjson
import pydantic
import pytest

from django_belay import enqueue_job, job, schedules
from django_belay.contract import json_size
from django_belay.exceptions import PayloadTooLarge
from django_belay.testing import drain, override_belay

pytestmark = pytest.mark.django_db

TEXT = "x" * 5_000_000


class Document(pydantic.BaseModel):
    text: str


@job(kind="large.store")
def store(text: str = "", document: Document | None = None) -> int:
    return len(text)


PATHS = {
    "enqueue": lambda ctx: store.enqueue(TEXT),
    "many": lambda ctx: store.enqueue_many([{"text": TEXT}]),
    "model": lambda ctx: store.enqueue(document=Document(text=TEXT)),
    "kind": lambda ctx: enqueue_job(store.kind, {"document": {"text": TEXT}}),
    "foreign": lambda ctx: enqueue_job("other", {"text": TEXT}, foreign=True),
    "schedule": lambda ctx: schedules.put("large", "@daily", store, {"text": TEXT}, timezone="UTC"),
    "schedule_kind": lambda ctx: schedules.put("large", "@daily", store.kind, {"text": TEXT}, timezone="UTC"),
    "children": lambda ctx: ctx.map_children("all", store, [{"text": TEXT}]),
    "foreign_children": lambda ctx: ctx.map_children("all", "other", [{"text": TEXT}]),
    "call": lambda ctx: ctx.call(store, TEXT),
    "continuation": lambda ctx: ctx.continue_as_new(path=TEXT),
}


@job(kind="large.send")
def send(ctx, path: str):
    PATHS[path](ctx)


@job(kind="large.fall_back")
def fall_back(ctx):
    with suppress(PayloadTooLarge):
        return ctx.call(store, TEXT)
    return ctx.call(store, "short")


@pytest.mark.first_case
@pytest.mark.parametrize("path", PATHS)
def test_input_is_rejected_before_it_is_serialized(path, monkeypatch):
    sizes, original = [], orjson.dumps

    def dumps(*args, **kwargs):
        data = original(*args, **kwargs)
        sizes.append(len(data))
        return data

    monkeypatch.setattr(orjson, "dumps", dumps)
    monkeypatch.setattr(json_size, "_ORJSON_BYTES", 1_000_000)
    send.enqueue(path)
    with pytest.raises(PayloadTooLarge, match="MAX_INPUT_BYTES"):
        drain(raise_failures=True)
    assert max(sizes) < len(TEXT)


def test_rejected_call_replays_with_the_history_of_an_earlier_release(monkeypatch):
    handle = fall_back.enqueue()
    with monkeypatch.context() as patch:
        patch.setattr(json_size, "_EXACT_BYTES", 2 * len(TEXT))
        drain(limit=1)
    drain(raise_failures=True)
    assert handle.result(timeout=0) == len("short")


def test_rejected_call_can_be_caught():
    handle = fall_back.enqueue()
    drain(raise_failures=True, interrupt=True)
    assert handle.result(timeout=0) == len("short")


def test_call_replays_after_the_limit_is_lowered():
    handle = fall_back.enqueue()
    with override_belay(MAX_INPUT_BYTES=6_000_000):
        drain(limit=1)
    drain(raise_failures=True)
    assert handle.result(timeout=0) == len(TEXT)


def test_payload_is_rejected_before_it_is_serialized():
    with pytest.raises(PayloadTooLarge, match="MAX_SIGNAL_BYTES") as raised:
        store.enqueue().signal("go", TEXT)
    assert raised.value.size == len(TEXT)  # Its JSON would have quotes.
