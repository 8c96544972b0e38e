"""Lazy strings count as strings, and are resolved in the caller's language."""

from dataclasses import dataclass
from datetime import date
from typing import Any

import pytest
from django.urls import reverse_lazy
from django.utils import translation
from django.utils.functional import lazy
from django.utils.text import format_lazy
from django.utils.translation import gettext_lazy

from django_belay import Chunk, Debounce, client, job, schedules, step
from django_belay.exceptions import ConfigurationError, InvalidInput
from django_belay.testing import drain, override_belay
from tests.project_kind import ADMIN

pytestmark = [pytest.mark.django_db, pytest.mark.usefixtures("restore_registry")]

YES = gettext_lazy("Yes")


@dataclass
class Label:
    text: str


@job(kind="lazy.typed")
def typed(text: str = "", label: Label | None = None, either: date | str = "", free: Any = None) -> None: ...


@pytest.fixture(autouse=True)
def german():
    with translation.override("de"):
        yield


def stored(handle):
    with translation.override("fr"):  # A string that is still lazy would differ.
        row = client.get_row(handle.id)
        return row.input, row.meta, row.unique_key, row.partition_key


def test_arguments():
    free = {YES: (format_lazy("{}!", YES), reverse_lazy("admin:index"))}
    assert stored(typed.enqueue(YES, Label(YES), YES, free))[0] == {
        "text": "Ja", "label": {"text": "Ja"}, "either": "Ja", "free": {"Ja": ["Ja!", ADMIN]},
    }  # fmt: skip
    for kind in ("lazy.typed", "MyApp.Mailer"):
        assert stored(client.enqueue_job(kind, {"text": YES}))[0] == {"text": "Ja"}


@pytest.mark.parametrize("name", ["text", "free"])
def test_other_lazy_values_are_rejected(name):
    with pytest.raises(InvalidInput, match="__proxy__"):
        typed.enqueue(**{name: lazy(list, list)()})


def test_meta_and_keys():
    with translation.override("fr"):
        configured = typed.using(meta={"a": [YES]}, unique=YES, partition_key=lambda: YES)
    handle = configured.enqueue()
    assert stored(handle)[1:] == ({"a": ["Ja"]}, "Ja", "Ja")
    assert client.find(YES).id == handle.id
    client.send(YES, key=YES)
    first, second = (typed.using(debounce=Debounce(5, key=key)).enqueue() for key in (YES, "Ja"))
    assert first.id == second.id
    first, second = (typed.using(serial=key, partition_key=key).enqueue() for key in (YES, "Ja"))
    assert stored(first)[1] == stored(second)[1]


def test_schedule():
    schedules.put("lazy", "@daily", "lazy.typed", {"text": YES}, timezone="UTC", meta={"a": YES})
    with translation.override("fr"):
        assert stored(schedules.run_now("lazy"))[:2] == ({"text": "Ja"}, {"a": "Ja"})


def test_values_in_a_job():
    @step
    def translate() -> str:
        return YES

    @job(kind="lazy.values")
    def values(ctx):
        ctx.publish({"status": YES})
        ctx.emit(YES)
        ctx.spawn("child", "MyApp.Mailer", {"text": YES})
        return [
            translate(),
            ctx.step("list", lambda: [YES]),
            ctx.wait_signal("go"),
            ctx.receive().payload,
            YES,
        ]

    @job(kind="lazy.async")
    async def in_loop():
        return Label(YES)

    with override_belay(CARRY_LOCALE=True):
        handle, other = values.enqueue(), in_loop.enqueue()
        client.signal(handle.id, "go", [YES])
        client.send(handle.id, [YES])
        with translation.override("fr"):
            drain(raise_failures=True)
            assert handle.result() == ["Ja", ["Ja"], ["Ja"], ["Ja"], "Ja"]
            assert (handle.published(), other.result()) == ({"status": "Ja"}, {"text": "Ja"})


def test_results_of_a_chunk():
    chunk = job(kind="lazy.chunk", chunk=Chunk(size=5))(lambda ctx, items: {ctx.jobs[0].id: YES})
    with override_belay(CARRY_LOCALE=True):
        handle = chunk.enqueue()
        with translation.override("fr"):
            drain(raise_failures=True)
    assert handle.result() == "Ja"


def test_names_cannot_be_lazy():
    with pytest.raises(ConfigurationError, match="got a lazy string"):
        typed.using(queue=YES)


def test_reasons():
    first, second = job(kind="lazy.cancel")(lambda ctx: ctx.cancel(YES)).enqueue(), typed.enqueue()
    second.cancel(YES)
    drain()
    assert [client.get_row(one.id).errors[-1]["reason"] for one in (first, second)] == ["Yes", "Ja"]
