"""``ctx.now()`` gives each call its own time, also after the job's code has been edited."""

import logging
from datetime import timedelta
from itertools import islice

import pytest
from django.utils import timezone

from django_belay.engine.durable.arguments.fingerprints import fingerprint
from django_belay.engine.durable.short_calls import recorded_time
from django_belay.testing import drain
from tests.integration.api import programs
from tests.integration.api.programs import deploy, done, reported, start

pytestmark = pytest.mark.release

clock = programs.clock

WARNING = "can't tell which call of ctx.now() recorded a time"
LOOP = """\
    while not done and await ctx.now() < began + 30 * DAY:
        await ctx.sleep("poll", DAY)
"""
DIRECT = f"""
async def main(ctx):
    began = await ctx.now()
{LOOP}\
    return [(began - START).days, (await ctx.now() - START).days]
"""
WRAPPED = DIRECT.replace("ctx.now()", "read(ctx)") + "async def read(ctx):\n    return await ctx.now()\n"
EXTRACTED = DIRECT.replace(LOOP, "    await wait(ctx, began)\n") + f"async def wait(ctx, began):\n{LOOP}"
BRANCH = WRAPPED.replace("while", "if")
LOG = "    log.debug('%s', timezone.now())\n    began ="
EDITS = {
    "comment": (DIRECT, DIRECT.replace("    return", "    # The days in transit.\n    return")),
    "layout": (BRANCH, BRANCH.replace("await read(ctx)", "await read(\nctx,\n)")),
    "log line": (BRANCH, BRANCH.replace("    began =", LOG)),
    "renamed job": (BRANCH, BRANCH.replace("main", "track") + "main = track"),
}
MOVES = {
    "later call": (DIRECT, DIRECT.replace("    return", "    await ctx.now()\n    return")),
    "guarded call": (
        DIRECT,
        DIRECT.replace("    began =", "    if log is None: await ctx.now()\n    began ="),
    ),
    "renamed wrapper": (WRAPPED, WRAPPED.replace("read", "get_time")),
    "renamed loop": (EXTRACTED, EXTRACTED.replace(" wait(", " poll(")),
    "extracted wrapper": (DIRECT, WRAPPED),
    "extracted loop": (DIRECT, EXTRACTED),
    "inlined loop": (EXTRACTED, DIRECT),
}


def run(clock, before, after, *, is_async=False, upgrade=lambda: None):
    """Poll with both versions of a job, which have no source file. Return its first and last day."""
    day = timedelta(days=1)
    shared = {
        "START": clock.now(),
        "DAY": day,
        "done": done,
        "log": logging.getLogger(),
        "timezone": timezone,
    }

    def load(source):
        names = dict(shared)
        exec(source if is_async else source.replace("async ", "").replace("await ", ""), names)
        return names["main"]

    handle = start(load(before))
    upgrade()
    deploy(load(after))
    if "while" in after:
        clock.advance(day)
        drain()
    clock.advance(shared["START"] + 5 * day - clock.now())
    done.append("delivered")
    drain()
    assert not reported()
    return handle.result(timeout=0)


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize("edit", EDITS)
def test_edit_keeps_the_deadline_and_the_time_after_polling(clock, edit, is_async):
    assert run(clock, *EDITS[edit], is_async=is_async) == [0, 5]


@pytest.mark.parametrize(
    "call",
    [
        "await {}.get('carrier', NAME)(ARGUMENTS)",
        "await getattr(log, 'carrier', NAME)(ARGUMENTS)",
        "result = NAME(ARGUMENTS); await result",
    ],
)
@pytest.mark.parametrize("is_async", [False, True])
def test_loop_can_be_called_indirectly(clock, call, is_async, caplog):
    wait = call.replace("NAME", "wait").replace("ARGUMENTS", "ctx, began")
    only_the_loop = EXTRACTED.replace("await wait(ctx, began)", wait)
    track = call.replace("NAME", "track").replace("ARGUMENTS", "ctx").replace("await", "return await")
    whole_job = DIRECT.replace("main", "track") + f"async def main(ctx):\n    {track}\n"
    for source in only_the_loop, whole_job:
        done.clear()
        assert run(clock, source, source, is_async=is_async) == [0, 5]
    assert WARNING not in caplog.text


@pytest.mark.parametrize("move", MOVES)
def test_moving_the_calls_keeps_the_deadline_and_warns_once(clock, move, caplog, monkeypatch):
    monkeypatch.setattr(recorded_time, "_warned_kinds", set())
    assert run(clock, *MOVES[move])[0] == 0
    assert caplog.text.count(WARNING) == 1


def test_records_of_version_1_are_compared_by_their_own_rule(clock, monkeypatch):
    def locate(code, offset, line):
        column = next(islice(code.co_positions(), offset // 2, None))[2]
        return fingerprint([code.co_code, code.co_linetable]), f"{line - code.co_firstlineno}:{column}"

    with monkeypatch.context() as patch:
        patch.setattr(recorded_time, "list_call_sites", list)
        patch.setattr(recorded_time, "_identify", lambda stack: {"location": [locate(*one) for one in stack]})
        assert run(clock, WRAPPED, WRAPPED, upgrade=patch.undo) == [0, 5]
