"""What the functions of ``META`` know of the place that enqueues stands in each new job."""

from __future__ import annotations

from collections.abc import Iterator
from contextvars import ContextVar
from typing import Any

import pytest

from django_belay import client, job, schedules
from django_belay.exceptions import InvalidInput
from django_belay.models import Job
from django_belay.testing import drain, override_belay
from tests.app import jobs

pytestmark = pytest.mark.django_db

TENANT: ContextVar[Any] = ContextVar("tenant", default="public")


def tenant() -> Any:
    return {"tenant": TENANT.get()}


def region() -> Any:
    return {"region": "eu", "tenant": "overruled by who comes later"}


def nothing() -> Any:
    return None


def in_tenant(context: Any, call_next: Any) -> Any:
    TENANT.set(context.meta["tenant"])
    return call_next(context)


@pytest.fixture
def with_meta() -> Iterator[None]:
    sources = [f"{__name__}.region", f"{__name__}.tenant"]
    with override_belay(META=sources, MIDDLEWARE=[f"{__name__}.in_tenant"]):
        yield


@job(kind="meta.parent")
def parent(ctx: Any) -> None:
    ctx.spawn("child", jobs.echo, {"value": 1})


def metas() -> list[Any]:
    return list(Job.objects.order_by("pk").values_list("meta", flat=True))


@pytest.mark.usefixtures("with_meta")
def test_every_way_to_enqueue_adds_it() -> None:
    token = TENANT.set("acme")
    parent.enqueue()
    jobs.echo.enqueue_many([{"value": 1}])
    client.enqueue_job("Elsewhere.Mailer", {"to": 7})
    TENANT.reset(token)
    drain()  # the child is spawned in the tenant of its parent
    schedules.put("nightly", "0 3 * * *", jobs.echo, {"value": 1})
    schedules.run_now("nightly")
    assert metas() == [*[{"region": "eu", "tenant": "acme"}] * 4, {"region": "eu", "tenant": "public"}]


@pytest.mark.usefixtures("with_meta")
def test_what_the_call_says_itself_wins() -> None:
    jobs.echo.using(meta={"tenant": "named", "order": 7}).enqueue(1)
    assert metas() == [{"region": "eu", "tenant": "named", "order": 7}]


@pytest.mark.parametrize(
    ("value", "said"), [(object(), "META.tenant"), ("\0", "META.tenant"), (float("nan"), "META.tenant")]
)
@pytest.mark.usefixtures("with_meta")
def test_what_json_cannot_carry_is_refused_where_it_is_enqueued(value: Any, said: str) -> None:
    token = TENANT.set(value)
    with pytest.raises(InvalidInput, match=said):
        jobs.echo.enqueue(1)
    TENANT.reset(token)
    assert metas() == []


def test_a_function_that_gives_no_dictionary_is_named() -> None:
    with (
        override_belay(META=[f"{__name__}.nothing"]),
        pytest.raises(InvalidInput, match=r"nothing.*gave a NoneType; return a dictionary"),
    ):
        jobs.echo.enqueue(1)
