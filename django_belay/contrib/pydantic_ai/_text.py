"""Emit the text of a model response as job events while it is being generated."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass

from django_belay.engine.telemetry import worker_log
from django_belay.steps import current_async_context

INTERVAL_S = 0.1
MAX_CHUNK_LENGTH = 4000


@dataclass
class TextEvents:
    """Emits one message in numbered chunks. Chunk 0 replaces the text of any earlier attempt."""

    message: str
    sent: str | None = None
    index: int = 0

    async def update(self, text: str) -> None:
        """Emit the part of ``text`` that readers don't have yet."""
        try:
            while text != self.sent:
                if self.sent is None or not text.startswith(self.sent):
                    self.sent, self.index = "", 0
                chunk = text[len(self.sent) :][:MAX_CHUNK_LENGTH]
                event = {"message": self.message, "index": self.index, "text": chunk.replace("\0", "")}
                await current_async_context().emit(event)
                self.sent += chunk
                self.index += 1
        except Exception as error:  # The request is paid for, so it must still be recorded.
            worker_log.warning("Could not emit the text of %r: %s", self.message, type(error).__name__)

    @asynccontextmanager
    async def following(self, get_text: Callable[[], str]) -> AsyncIterator[None]:
        """Emit new text at intervals, in a task of its own so that storage does not slow the request."""
        finished = asyncio.get_running_loop().create_future()

        async def follow() -> None:
            while not finished.done():
                await self.update(get_text())
                await asyncio.wait([finished], timeout=INTERVAL_S)

        task = asyncio.create_task(follow())
        try:
            yield
        finally:
            finished.set_result(None)
            await task
