"""A job that does everything once, for the pages that tell of it."""

from __future__ import annotations

from datetime import timedelta

from django_belay import Budget, Cost, job


@job(backoff=[5], max_attempts=4, budget=Budget(usd="1.00"))
def story(ctx, title: str) -> dict[str, str]:
    """A step that costs, an event, a failure, children, a sleep, a signal, a result."""
    ctx.step("write", str.upper, title, cost=Cost(usd="0.25", tokens=1200))
    ctx.emit({"progress": 0.5})
    if ctx.attempt == 1:
        raise ValueError("the printer is on fire")
    ctx.map_children("chapters", chapter, [{"number": 1}, {"number": 2}])
    ctx.sleep("dry the ink", 600)
    verdict = ctx.wait_signal("review", timeout=timedelta(days=2))
    return {"title": title, "verdict": verdict}


@job
def chapter(ctx, number: int) -> int:
    """A child of the story."""
    return number
