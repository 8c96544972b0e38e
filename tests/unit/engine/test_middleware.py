import asyncio
from functools import partial

import pytest

from django_belay.engine.execution.middleware import is_async_capable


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


@pytest.mark.parametrize("handler", [wrapping, limiting, partial(wrapping), Wrapping(), Wrapping().__call__])
def test_middleware_that_expects_an_awaitable_is_detected(handler):
    assert is_async_capable(handler)


@pytest.mark.parametrize("handler", [plain, partial(plain), Declared()])
def test_other_middleware_is_synchronous(handler):
    assert not is_async_capable(handler)
