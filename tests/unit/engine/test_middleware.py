import asyncio
import inspect
import time
from asyncio import shield
from functools import partial

import pytest
from asgiref.sync import async_to_sync
from django.test import override_settings

from django_belay.checks import check_belay
from django_belay.engine.async_middleware import is_async_capable


async def timed(awaitable):
    return await awaitable


def plain(context, call_next):
    return call_next(context)


def wrapping(context, call_next):
    return timed(call_next(context))


def limiting(context, call_next):
    return asyncio.wait_for(call_next(context), 5)


class Wrapping:
    def __call__(self, context, call_next):
        return self.wrap(call_next(context))

    async def wrap(self, awaitable):
        return await awaitable


class Declared(Wrapping):
    async_capable = False


def branching(context, call_next):
    result = call_next(context)
    if inspect.isawaitable(result):
        return result
    return async_to_sync(timed)(result)


def by_kind(context, call_next):
    if context.kind == "shop.fetch":
        return timed(call_next(context))
    return call_next(context)


def nested(context, call_next):
    async def around():
        return await call_next(context)

    return around()


def shielding(context, call_next):
    return shield(call_next(context))


def importing(context, call_next):
    from asyncio import wait_for

    return wait_for(call_next(context), 5)


def naming(context, call_next):
    asyncio.current_task().set_name(context.kind)
    return call_next(context)


def retrying(context, call_next):
    try:
        return call_next(context)
    except (asyncio.CancelledError, asyncio.IncompleteReadError):
        time.sleep(1)
        raise


def inspecting(context, call_next):
    context.log.info("isawaitable", asyncio.iscoroutinefunction(call_next))
    return call_next(context)


def notifying(context, call_next):
    async def notify():
        pass

    value = call_next(context)
    async_to_sync(notify)()
    asyncio.run(timed(asyncio.sleep(0)))
    return value


def running(context, call_next):
    asyncio.get_event_loop().run_until_complete(
        timed(context),
    )
    return call_next(context)


class Notifying(Wrapping):
    def __call__(self, context, call_next):
        async_to_sync(self.wrap)(context)
        return call_next(context)


async def awaiting(context, call_next):
    return await call_next(context)


class Capable(Wrapping):
    async_capable = True


GUESSED = [
    *(wrapping, limiting, partial(wrapping), Wrapping(), Wrapping().__call__),
    *(branching, by_kind, nested, shielding, importing, naming),
]
EXPLICIT = [awaiting, partial(awaiting), Capable()]
SYNCHRONOUS = [plain, partial(plain), Declared(), retrying, inspecting, notifying, running, Notifying()]


@pytest.mark.parametrize("handler", GUESSED + EXPLICIT)
def test_middleware_that_expects_an_awaitable_is_detected(handler):
    assert is_async_capable(handler)


@pytest.mark.parametrize("handler", SYNCHRONOUS)
def test_other_middleware_is_synchronous(handler):
    assert not is_async_capable(handler)


@pytest.mark.parametrize("handler", GUESSED + EXPLICIT + SYNCHRONOUS)
def test_check_reports_only_guesses(handler, monkeypatch):
    monkeypatch.setitem(globals(), "configured", handler)
    with override_settings(BELAY={"MIDDLEWARE": [f"{__name__}.configured"]}):
        hints = [message.hint for message in check_belay() if message.id == "belay.W025"]
    assert len(hints) == (handler in GUESSED)
    assert all("configured.async_capable = True" in hint for hint in hints)
