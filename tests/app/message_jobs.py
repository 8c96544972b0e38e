"""A job that receives messages in real worker processes."""

from __future__ import annotations

from django_belay import job


@job(queue="work", backoff=[0.1], max_attempts=50)
def tally(ctx, turns: int, seen: tuple[str, ...] = ()) -> tuple[str, ...]:
    """Collect messages until one says "stop", continuing after every ``turns``."""
    for _ in range(turns):
        message = ctx.receive()
        if message.payload == "stop":
            return seen
        seen += (message.payload,)
        ctx.reply(message, len(seen))
    return ctx.continue_as_new(turns=turns, seen=seen)


@job(queue="work", isolation="process")
def isolated_countdown(ctx, n: int) -> str:
    return ctx.continue_as_new(n=n - 1) if n else "done"
