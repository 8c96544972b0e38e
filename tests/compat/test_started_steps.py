"""A job that 1.5 started keeps what its steps recorded, although that release recorded less about them."""

import pytest

from tests.compat.previous import run
from tests.prerequisites import ROOT

MODELS = """
    from django.db import models

    class Group(models.Model):
        name = models.TextField()
"""
JOBS = """
    from contextlib import suppress
    from datetime import date
    from decimal import Decimal

    from django_belay import step
    from django_belay.testing import drain
    from shop.models import Group

    def wait(ctx, name="go"):
        ctx.wait_signal(name, scope="all")

    @step
    def get_offer():
        return Decimal("10"), date(2026, 1, 2)

    @job(max_attempts=1)
    def compares(ctx):
        before = get_offer()
        wait(ctx)
        after = get_offer()
        return [before == after, type(after[0]).__name__]

    @step
    def add(items, item):
        items.append(item)

    @job(max_attempts=1)
    def appends(ctx):
        add([], "unused")
        wait(ctx)
        add(problems := [], "stolen card")
        wait(ctx, "end")
        return problems

    @job(max_attempts=1)
    def numbers(ctx):
        for number, name in enumerate(["ann", "bo"]):
            ctx.step(f"pay-{number}", note, f"paid {name}")
            wait(ctx, ["go", "end"][number])

    @job(max_attempts=1)
    def saves(ctx):
        first, second = Group(name="first"), Group(name="second")
        ctx.step("save", lambda z, a: [z.save(), a.save()], first, second)
        wait(ctx)
        return [Group.objects.get(pk=one.pk).name for one in (first, second)]

    def check():
        if not Path("ready").exists():
            raise LookupError
        return "ready"

    @job(max_attempts=1)
    def polls(ctx):
        for name in ("first", "go", "end", "never"):
            with suppress(LookupError):
                return ctx.step("poll", check)
            ctx.step(f"remind {name}", note, f"reminded {name}")
            wait(ctx, name)

    @step
    def request(number):
        note(f"requested {number}")

    @job(max_attempts=1)
    def polls_with_inner_steps(ctx):
        for number, name in enumerate(("first", "go", "end", "never")):
            with suppress(LookupError):
                return ctx.step("poll", lambda: [request(number), {3: "ready"}[number]][1])
            wait(ctx, name)

    JOBS = (compares, appends, numbers, saves, polls, polls_with_inner_steps)
"""


@pytest.mark.parametrize("storage", ["postgres", pytest.param("journal", marks=pytest.mark.release)])
def test_job_finishes_without_repeating_a_step(project, get_source):
    project.write("shop/models.py", MODELS)
    project.create(JOBS)
    start = "[one.enqueue() for one in JOBS]; drain(); client.signal('all', 'first'); drain()"
    run(project, get_source("1.5"), start)
    assert {job["state"] for job in project.jobs()} == {"awaiting"}
    go, end = (f"client.signal('all', '{name}'); drain()" for name in ("go", "end"))
    run(project, ROOT, f"compares.enqueue(); {go}; Path('ready').touch(); {end}")

    assert [(job["state"], job["result"]) for job in project.jobs()] == [
        ("succeeded", result)
        for result in (
            [True, "str"],
            ["stolen card"],
            None,
            ["first", "second"],
            "ready",
            "ready",
            [True, "Decimal"],
        )
    ]
    reminders = [f"reminded {name}" for name in ("end", "first", "go")]
    requests = [f"requested {number}" for number in range(4)]
    assert sorted(project.notes()) == ["paid ann", "paid bo", *reminders, *requests]
