"""The jobs that 1.5 left waiting, retrying, frozen or failed in an exception handler finish right."""

import pytest

from tests.compat.previous import run

pytestmark = pytest.mark.release

JOBS = """
    from django_belay import step
    from django_belay.testing import drain

    def look_up():
        if not Path("fixed").exists():
            raise ConnectionError

    @step
    def do(order: str, what: str) -> None:
        note(f"{order} {what}")

    @step
    def refund(order: str) -> None:
        note(f"{order} undo")

    @step(undo=refund)
    def pay(order: str) -> None:
        note(f"{order} pay")

    @step(max_attempts=1)
    def ship(order: str) -> None:
        look_up()
        note(f"{order} ship")

    @job
    def errand(order: str):
        do(order, "refund")

    @job
    def courier(order: str):
        ship(order)

    def handle(ctx, order, shape):
        try:
            look_up() if "plain" in shape else None
            if "spawn" in shape:
                ctx.spawn("ship", courier, [{"order": order}])
            else:
                ctx.step("ship", ship.__wrapped__, order) if "named" in shape else ship(order)
        except ConnectionError:
            ctx.call(errand, order) if "review" in shape or "errand" in shape else do(order, "note")
            if "waits" in shape:
                ctx.wait_signal("go", scope="all")
            if "retries" in shape:
                ship(order + " by post")
            if "falls back" not in shape:
                raise

    @job(max_attempts=2)
    def child(ctx, order: str):
        handle(ctx, order, order)

    @job(unique=lambda order: order, max_attempts=5, backoff=[3600])
    def order(ctx, order: str):
        do(order, "pay") if "failed" in order else pay(order)
        ctx.call(child, order) if "child" in order else handle(ctx, order, order)
"""
#: Each order's state under 1.5, and what it does once the outage is over and a person has retried it by its ID.
ORDERS = {
    "frozen": ("paused", ["note", "ship"]),
    "frozen plain": ("paused", ["note", "ship"]),
    "frozen named": ("paused", ["note", "ship"]),
    "frozen child": ("paused", ["note", "ship"]),
    "failed plain": ("failed", ["note", "ship"]),
    "waits and raises": ("awaiting", ["note", "ship"]),
    "waits and falls back": ("awaiting", ["note"]),
    "retries and falls back": ("ready", ["note", "by post ship"]),
    "review": ("paused", ["refund"]),
    "review plain": ("paused", ["refund"]),
    "review named": ("paused", ["refund"]),
    "waits and falls back, plain": ("awaiting", ["note"]),
    "waits and falls back, plain named": ("awaiting", ["note"]),
    "waits and falls back, plain spawn": ("awaiting", ["note"]),
    "waits and falls back, plain errand": ("awaiting", ["refund"]),
    "waits and falls back, named": ("awaiting", ["note"]),
    "waits and falls back, named, accepted": ("awaiting", ["note", "ship"]),
}
#: These stay frozen, because they don't return to their handlers.
STOPPED = [name for name in ORDERS if "review" in name or ("," in name and "accepted" not in name)]


@pytest.mark.parametrize("storage", ["postgres", "journal"])
def test_jobs_finish_without_repeating_a_call(project, get_source):
    def get_states():
        code = f"print(*(client.get(pk).state for pk in {ids}))"
        return dict(zip(ORDERS, project.python(code).split(), strict=True))

    project.create(JOBS)
    code = f"from django.test import override_settings; from django.conf import settings; import json; \
override_settings(BELAY={{**settings.BELAY, 'DEFAULTS': '1.5'}}).enable(); \
Path('ids').write_text(json.dumps([order.enqueue(name).id for name in {list(ORDERS)}])); drain()"
    run(project, get_source("1.5"), code)
    ids = (project.path / "ids").read_text()
    assert get_states() == {name: state for name, (state, _) in ORDERS.items()}

    project.write("fixed")
    project.python(f"""
        from contextlib import suppress
        from django_belay import bulk
        from django_belay.exceptions import BelayError
        from django_belay.testing import drain

        def work():
            for _ in {ids}:  # A job that freezes ends the drain.
                with suppress(BelayError):
                    return drain(with_scheduled=True)

        assert not any(bulk.unfreeze(bulk.where(states=["paused"])))
        client.signal("all", "go")
        work()
        [client.unfreeze(pk) for pk in {ids}]
        work()
        shipped = [line for line in Path("notes").read_text().splitlines() if line.endswith("ship")]
        assert shipped == ["retries and falls back by post ship"], shipped
        for _ in range(2):
            client.accept_divergence({ids}[-1])
            [client.retry(pk) for pk in {ids}]
            work()
            [client.unfreeze(pk) for pk in {ids}]
            work()
    """)
    assert get_states() == {name: "paused" if name in STOPPED else "succeeded" for name in ORDERS}
    expected = [f"{name} {what}" for name, (_, calls) in ORDERS.items() for what in ("pay", *calls)]
    assert sorted(project.notes()) == sorted(expected)
