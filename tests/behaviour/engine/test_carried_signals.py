"""The signals that a job has not read move to its continuation."""

import pytest

from django_belay import approvals, step
from django_belay.engine.durable.waits.signal_waits import SignalWait
from django_belay.records.messages import Inbox, has_continued


def follow(driver):
    """Run the job until it continues, switch to the new job, and return that job's signals."""
    driver.finish()
    assert has_continued(driver.row)
    driver.id = driver.store.find_last_job(Inbox.of(driver.row)).id
    return {signal.name: signal.payload for signal in driver.store.list_signals(f"job:{driver.id}")}


def test_signals_keep_their_order_over_several_continuations(driver):
    def main(ctx, number: int = 0):
        if number < 3:
            ctx.continue_as_new(number=number + 1)
        return ctx.first(a=lambda: ctx.wait_signal("a"), b=lambda: ctx.wait_signal("b"))

    driver.deploy(main)
    for name in "ba":
        driver.signal(name, name.upper())
        driver.clock.advance(1)
    assert [follow(driver) for _ in range(3)] == [{"a": "A", "b": "B"}] * 3
    assert driver.finish() == ["b", "B"]


def test_read_signal_is_carried_only_if_it_was_sent_again(driver):
    names = ["read:1", "again", "cleared"]

    def main(ctx):
        for name in names:
            ctx.wait_signal(name)
        ctx.clear_signal("cleared")
        try:
            ctx.continue_as_new()
        finally:
            for name in ("again", "cleared", "read"):
                driver.signal(name, 2)

    for name in names:
        driver.signal(name, 1)
    assert follow(driver.deploy(main)) == {"again": 2, "cleared": 2, "read": 2}


def race(ctx):
    ctx.first(stop=lambda: ctx.wait_signal("stop"), due=lambda: ctx.sleep("due", 1))
    ctx.continue_as_new()


async def async_race(ctx):
    await ctx.first(stop=ctx.wait_signal("stop"), due=ctx.sleep("due", 1))
    await ctx.continue_as_new()


@pytest.mark.parametrize("main", [race, async_race])
def test_signal_that_lost_a_race_wins_the_next(driver, main):
    driver.deploy(main).run()
    driver.clock.advance(2)
    driver.signal("stop", 1)
    assert [follow(driver), follow(driver)] == [{"stop": 1}, {}]


def test_signal_that_arrives_as_a_step_wins_a_race_is_carried(driver, monkeypatch):
    find = SignalWait.find

    @step
    async def charge():
        pass

    def find_after_the_step(wait):
        if any(name.endswith("charge#1") for name in driver.names):
            driver.signal("stop", 1)
        return find(wait)

    async def main(ctx):
        winners.append(await ctx.first(done=charge(), stop=ctx.wait_signal("stop")))
        await ctx.continue_as_new()

    winners = []
    monkeypatch.setattr("django_belay.engine.durable.concurrency.polling.POLL_S", 0)
    monkeypatch.setattr(SignalWait, "find", find_after_the_step)
    assert (follow(driver.deploy(main)), winners) == ({"stop": 1}, [("done", None)])


def test_answers_and_steering_stay_with_their_job(driver):
    def main(ctx):
        approvals.request("Pay?", timeout=0)
        driver.signal("approval#1", "answered")
        driver.signal("approval#2", {"approved": True, "by": "ada"})
        driver.signal("$steer", "restart")
        driver.signal("order#1", 1)
        ctx.continue_as_new()

    assert follow(driver.deploy(main)) == {"order#1": 1}
