"""Jobs that produce every type of entry in the admin's timeline."""

from __future__ import annotations

from datetime import timedelta

from django_belay import Budget, Cost, job, step


@job(backoff=[5], max_attempts=4, budget=Budget(usd="1.00"))
def story(ctx, title: str) -> dict[str, str]:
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
    return number


@step(cost=Cost(usd="0.01"))
def read(number: int) -> int:
    return number


@step
def write(number: int, message: str) -> str:
    if number == 50:
        raise ValueError(message)
    return f"row {number}"


@job(max_attempts=1)
def import_rows(ctx, message: str) -> None:
    """Fail in step 100."""
    for number in range(1, 51):
        write(read(number), message)
        ctx.publish({"done": number, "total": 50, "file": "rows.csv"})
