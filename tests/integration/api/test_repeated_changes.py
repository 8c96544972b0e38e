"""A replay repeats what a step did to the lists, dictionaries and sets that it was given, or freezes the job."""

import asyncio
from collections import Counter, OrderedDict, defaultdict, deque
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import date
from decimal import Decimal

import pytest
from django.contrib.auth.models import Group
from django.http import QueryDict
from django.utils.safestring import mark_safe

from django_belay import step
from django_belay.testing import override_belay
from tests.integration.api import programs
from tests.integration.api.new_instances_helpers import read_history
from tests.integration.api.programs import deploy, do, done, finish, freezes, last_error, start

clock = programs.clock


@dataclass
class Report:
    problems: list = field(default_factory=list)
    score: int = 0


def run_action(value, action):
    done.append("ran")
    action(value)


change = step(max_attempts=1)(run_action)
CALLS = {
    "step": lambda ctx, *args: change(*args),
    "named": lambda ctx, value, action: ctx.step(str(action.__qualname__), run_action, value, action),
}
each_call = pytest.mark.parametrize("call", CALLS.values(), ids=CALLS)


def move(value):
    value["done"].append(value["todo"].pop(0))
    value["done"][0]["tries"] += 1


def share(value):
    value["first"] = value["second"] = [{1: (Decimal("1.50"), {date.min})}]


def edit_report(report):
    report.problems.append("late")
    report.score = 3


#: The argument, what the step does to it, and what the job then does to it.
CHANGES = {
    "append": (list, lambda items: items.append("stolen card"), None),
    "splice": (lambda: [1, 2, 3, 4], lambda items: items.__setitem__(slice(1, 3), [1]), None),
    "equal_value": (lambda: [1, Decimal(1)], lambda items: items.__init__([1.0, Decimal("1.0")]), None),
    "sort": (lambda: [Group(pk=2), Group(pk=1)], lambda items: items.sort(key=lambda one: one.pk), None),
    "default": (lambda: {"b": 1}, lambda data: data.setdefault("a", None), None),
    "reorder": (
        lambda: dict.fromkeys("abc"),
        lambda data: data.update(a=data.pop("a"), c=data.pop("b")),
        None,
    ),
    "object_key": (lambda: {Group(pk=1): []}, lambda data: data[Group(pk=1)].append(1), None),
    "set": (lambda: {1, 2}, lambda items: items.symmetric_difference_update({2, 3}), None),
    "in_a_tuple": (lambda: (1, []), lambda pair: pair[1].append(2), None),
    "moved_item": (lambda: {"todo": [{"tries": 0}, {}], "done": []}, move, None),
    "shared_item": (dict, share, lambda data: data["first"].append(2)),
    "subclasses": (
        lambda: [defaultdict(list), Counter(), OrderedDict(a=1), deque([1]), QueryDict(mutable=True)],
        lambda x: (
            x[0][1].append(2),
            x[1].update("aa"),
            x[2].update(b=2),
            x[3].appendleft(0),
            x[4].update(a=1),
        ),
        None,
    ),
    "dataclass": (Report, edit_report, None),
}


@pytest.mark.first_case
@each_call
@pytest.mark.parametrize("name", CHANGES)
def test_every_run_sees_the_change(call, name):
    create, action, follow_up = CHANGES[name]
    seen, expected = [], create()
    action(expected)
    (follow_up or id)(expected)

    def describe(value):
        return [one.pk for one in value] if name == "sort" else repr(value)

    def main(ctx):
        call(ctx, value := create(), action)
        (follow_up or id)(value)
        seen.append(describe(value))
        call(ctx, value, id)
        ctx.sleep("pause", 1)

    assert finish(start(main)) == "succeeded"
    assert (seen, done) == ([describe(expected)] * 2, ["ran"] * 2)


@pytest.mark.first_case
@each_call
def test_finding_survives_interruptions_and_a_failure(call):
    def fail(problems):
        problems.append("no answer")
        raise ConnectionError

    def main(ctx):
        problems = []
        call(ctx, problems, lambda problems: problems.append("stolen card"))
        with suppress(ConnectionError):
            call(ctx, problems, fail)
        ctx.sleep("pause", 1)
        return problems

    handle = deploy(main).enqueue()
    assert finish(handle, interrupt=True, raise_failures=True) == "succeeded"
    assert handle.result() == ["stolen card", "no answer"]


def test_item_keeps_its_identity_between_arguments():
    @step
    def pack(todo, box):
        box.append(todo.pop())

    def main(ctx):
        group, box = Group(pk=1), []
        pack([group], box)
        ctx.sleep("pause", 1)
        assert box[0] is group

    assert finish(start(main)) == "succeeded"


@pytest.mark.parametrize("delays", [(0.02, 0), (0, 0.02)])
def test_concurrent_steps_may_append_to_one_list(delays):
    seen = []

    @step
    async def check(number, problems):
        await asyncio.sleep(delays[number])
        problems.append(number)

    async def main(ctx):
        problems = []

        async def inspect(number):
            await check(number, problems)

        await asyncio.gather(inspect(0), inspect(1))
        seen.append(list(problems))
        await ctx.sleep("pause", 1)

    assert finish(start(main)) == "succeeded"
    assert seen == [seen[0]] * 2
    assert sorted(seen[0]) == [0, 1]


def count(state, _):
    state["done"] += 1


def score(report, _):
    report.score += 1


def toggle(state, _):
    state["on"] = not state["on"]


#: A container, and what the job's own code does to it after each of several concurrent steps.
SHARED = {
    "counter": (lambda: {"done": 0}, count),
    "field": (Report, score),
    "toggle": (lambda: {"on": False}, toggle),
    "pending list": (lambda: [0, 1, 2, 3, 4], list.remove),
    "slots": (lambda: [None] * 5, lambda slots, number: slots.__setitem__(number, number)),
    "set": (set, lambda members, number: members.symmetric_difference_update({"odd"})),
}


@pytest.mark.first_case
@pytest.mark.parametrize("name", SHARED)
def test_replay_keeps_what_the_job_did_while_its_steps_ran(name):
    """The last steps end together, so the record of each has the container as the first outcome left it."""
    (create, change), seen = SHARED[name], []

    async def main(ctx):
        shared, is_changed = create(), asyncio.Event()

        async def read(number, shared):
            if number:
                await is_changed.wait()

        async def work(number):
            await ctx.step(f"read-{number}", read, number, shared)
            change(shared, number)
            is_changed.set()

        await asyncio.gather(*map(work, range(5)))
        seen.append(repr(shared))
        await ctx.sleep("pause", 1)

    assert finish(start(main)) == "succeeded"
    assert seen == [seen[0]] * 2


def test_concurrent_steps_overwrite_what_the_job_set_before_each_call():
    seen = []

    @step
    async def complete(name, status, running):
        await asyncio.sleep(0.01)
        status[name] = "done"
        running.remove(name)

    async def main(ctx):
        status, running = {}, set()

        async def work(name):
            status[name] = "running"
            running.add(name)
            await complete(name, status, running)

        await asyncio.gather(*map(work, "abcd"))
        seen.append((status, running))
        await ctx.sleep("pause", 1)

    assert finish(start(main)) == "succeeded"
    assert seen == [(dict.fromkeys("abcd", "done"), set())] * 2


def test_concurrent_steps_and_the_job_may_each_change_their_own_items():
    seen = []

    @step
    async def fetch(number, state):
        await asyncio.sleep(0.01 * (number % 2))
        state[f"page {number}"] = number
        state["fetched"] += 1

    async def main(ctx):
        state = {"fetched": 0, "done": 0}

        async def work(number):
            await fetch(number, state)
            state["done"] += 1

        for _ in range(2):
            await asyncio.gather(*map(work, range(4)))
            state["fetched"] *= 10
        seen.append(state)
        await ctx.sleep("pause", 1)

    assert finish(start(main)) == "succeeded"
    assert seen == [{"fetched": 440, "done": 8, **{f"page {number}": number for number in range(4)}}] * 2


@pytest.mark.first_case
@each_call
@pytest.mark.parametrize(
    "item", [Group(pk=1), Report(), mark_safe("<b>"), "x" * 600_000], ids=lambda item: type(item).__name__
)
def test_change_that_cannot_be_stored_freezes_a_resumed_job(call, item):
    def main(ctx):
        call(ctx, problems := [], lambda problems: problems.append(item))
        ctx.sleep("pause", 1)
        if not problems:
            do("ship")

    handle = start(main)
    assert handle.refresh().state == "ready"
    assert freezes(handle)
    assert "changed its argument 'value' in a way that a replay can't repeat" in last_error(handle)
    assert done == ["ran"]


def test_change_gives_way_to_a_large_result():
    @step
    def pad(rows):
        rows.append("x" * 400_000)
        return rows

    def main(ctx):
        rows = pad(["x" * 400_000])
        ctx.sleep("pause", 1)
        return len(rows)

    handle = start(main)
    assert (finish(handle), handle.result()) == ("succeeded", 2)


def test_ignored_argument_is_not_recorded():
    @step(ignore_args=["cache"])
    def look_up(cache):
        cache["group"] = Group(pk=1)

    def main(ctx):
        look_up({})
        ctx.sleep("pause", 1)

    assert finish(start(main)) == "succeeded"


@each_call
def test_change_of_an_encrypted_job_is_encrypted(call):
    def main(ctx):
        call(ctx, account := {}, lambda account: account.update(iban="AT61 1904"))
        ctx.sleep("pause", 1)
        assert account == {"iban": "AT61 1904"}

    with override_belay(ENCRYPTION_KEYS=[b"k" * 32]):
        handle = start(main, encrypted=True)
        assert b"AT61 1904" not in read_history(handle)
        assert finish(handle) == "succeeded"
