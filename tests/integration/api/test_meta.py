"""The functions in the ``META`` setting add metadata to each new job."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextvars import ContextVar
from datetime import timedelta
from typing import Any

import pytest

from django_belay import Budget, Unique, client, job, schedules, step
from django_belay.exceptions import InvalidInput
from django_belay.models import Job
from django_belay.testing import drain, override_belay
from tests.app import jobs

pytestmark = pytest.mark.django_db

TENANT: ContextVar[Any] = ContextVar("tenant", default="public")


def tenant() -> Any:
    return {"tenant": TENANT.get()}


def region() -> Any:
    return {"region": "eu", "tenant": "overridden by the next function"}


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


def stored_meta() -> list[Any]:
    return list(Job.objects.order_by("pk").values_list("meta", flat=True))


@pytest.mark.usefixtures("with_meta")
def test_meta_is_added_by_every_enqueue_method() -> None:
    token = TENANT.set("acme")
    parent.enqueue()
    jobs.echo.enqueue_many([{"value": 1}])
    client.enqueue_job("Elsewhere.Mailer", {"to": 7})
    TENANT.reset(token)
    drain()  # The child job inherits its parent's tenant.
    schedules.put("nightly", "0 3 * * *", jobs.echo, {"value": 1}, timezone="UTC")
    schedules.run_now("nightly")
    assert stored_meta() == [*[{"region": "eu", "tenant": "acme"}] * 4, {"region": "eu", "tenant": "public"}]


@pytest.mark.usefixtures("with_meta")
def test_explicit_meta_takes_precedence() -> None:
    jobs.echo.using(meta={"tenant": "named", "order": 7}).enqueue(1)
    assert stored_meta() == [{"region": "eu", "tenant": "named", "order": 7}]


@pytest.mark.parametrize("value", [object(), "\0", float("nan")])
@pytest.mark.usefixtures("with_meta")
def test_unstorable_meta_is_rejected(value: Any) -> None:
    token = TENANT.set(value)
    with pytest.raises(InvalidInput, match=r"META\.tenant"):
        jobs.echo.enqueue(1)
    TENANT.reset(token)
    assert stored_meta() == []


def test_meta_function_must_return_dictionary() -> None:
    with (
        override_belay(META=[f"{__name__}.nothing"]),
        pytest.raises(InvalidInput, match=r"nothing.*must return a dictionary, got NoneType"),
    ):
        jobs.echo.enqueue(1)


def test_later_enqueue_follows_settings_context_options_and_time() -> None:
    """A job function keeps its row builder between calls only while that would make the same rows."""

    def enqueue(function: Any = jobs.echo) -> Any:
        return client.get_row(function.enqueue(1).id)

    function = jobs.echo.using(priority=1)
    assert (enqueue(function).meta, enqueue(function).priority) == ({}, 1)
    function.options = jobs.echo.using(priority=2).options
    assert enqueue(function).priority == 2

    default = enqueue().max_attempts
    with override_belay(MAX_ATTEMPTS=default + 1):
        assert enqueue().max_attempts == default + 1
    assert enqueue().max_attempts == default

    with override_belay(META=[f"{__name__}.tenant"]):
        assert enqueue().meta == {"tenant": "public"}
        token = TENANT.set("acme")
        try:
            assert enqueue().meta == {"tenant": "acme"}
        finally:
            TENANT.reset(token)

    delayed = jobs.echo.using(run_after=timedelta(hours=1))
    first = enqueue(delayed)
    time.sleep(0.002)  # The journal stores milliseconds.
    assert enqueue(delayed).ready_at > first.ready_at


seen: list[Any] = []


@step
def note(meta: Any) -> None:
    seen.append(meta)


@job(kind="meta.async_child")
async def async_child(ctx: Any) -> None:
    seen.append(ctx.meta)


@job(kind="meta.watcher", max_attempts=1)
def watcher(ctx: Any, team: str) -> None:
    note(ctx.meta)
    ctx.call(async_child)


@pytest.mark.first_case
@pytest.mark.parametrize(
    "options",
    [{"budget": Budget(usd=1)}, {"deadline": "1h"}, {"unique": Unique("key", replace=True)}],
    ids=["budget", "deadline", "replace"],
)
def test_options_and_tags_are_not_in_ctx_meta(options: dict[str, Any]) -> None:
    seen.clear()
    with override_belay(TAGS=["team"]):
        watcher.using(meta={"tenant": "acme"}, **options).enqueue("ads")
        drain(raise_failures=True)
    assert seen == [{"tenant": "acme"}, {}]


def test_first_budget_of_a_retry_does_not_change_ctx_meta() -> None:
    seen.clear()
    handle = watcher.enqueue("ads")
    drain(limit=1)
    handle.cancel(tree=True)
    assert handle.retry(budget=Budget(usd=1)).done
    drain(raise_failures=True)
    assert (handle.refresh().state, seen) == ("succeeded", [{}, {}])
