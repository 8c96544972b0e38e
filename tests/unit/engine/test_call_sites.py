"""Call sites are stored, so every version of Python must give the results in this file."""

import inspect
from contextlib import contextmanager, nullcontext, suppress
from textwrap import indent
from traceback import walk_stack

import pytest

from django_belay._compat.call_sites import FrameSnapshot, list_call_sites


class Clock:
    def __init__(self):
        self.seen = []

    def now(self, *args, **kwargs):
        frames = [one for one in walk_stack(inspect.currentframe()) if "is_example" in one[0].f_globals]
        [site] = list_call_sites(
            [FrameSnapshot(frame.f_code, frame.f_lasti, line) for frame, line in frames[::-1]]
        )
        text = f"{site.name} {site.number}/{site.totals[site.name]}" if site.name else "unknown"
        self.seen.append(text)
        return len(self.seen)

    time = property(now)

    async def anow(self):
        return self.now()

    def stack(self, *args):
        return nullcontext(self.now())

    @contextmanager
    def timer(self):
        yield self.now()


@pytest.mark.parametrize(
    ("source", "expected"),
    [
        ("c.now(); c.now(a=1); c.now(*[])", "c.now() 1/3, c.now() 2/3, c.now() 3/3"),
        ("(c\n  # Comment\n  .now(\n)); c.now()", "c.now() 1/2, c.now() 2/2"),
        ("a = 1; now(); a < now(); max(a, c.now())", "now() 1/2, now() 2/2, c.now() 1/1"),
        ("str(now); now(now()); lambda: now()", "now() 1/2, now() 2/2"),
        ("c.time; c.time", "c.time 1/2, c.time 2/2"),
        ("[c][0].now(); ([c][0]\n.now())", ".now() 1/2, .now() 2/2"),
        ("getattr(c, 'now')(); vars().get('now')()", "getattr()() 1/1, .get()() 1/1"),
        ("await c.anow(); await (\nc\n.anow()\n)", "c.anow() 1/2, c.anow() 2/2"),
        ("result = c.anow(); str(); await result", "unknown"),
        ("with c.timer(): str()\nwith c.timer(): str()", "c.timer() 1/2, c.timer() 2/2"),
        ("with nullcontext(now()), c.stack(1, 2): pass", "now() 1/1, c.stack() 1/1"),
        ("now(); any(now for _ in '')", "now() 1/1"),
        ("while now() < 2: str()\nnow()", "now() 1/2, now() 1/2, now() 2/2"),
        ("while True:\n  if now(): return now()", "now() 1/2, now() 2/2"),
        ("for _ in 'a':\n  try: return 1 / 0\n  except Exception: now()", "now() 1/1"),
        ("try: 1 / 0\nexcept Exception: now()\nfinally: now()", "now() 1/2, now() 2/2"),
        ("try: pass\nfinally: now()", "now() 1/1"),
        ("with nullcontext():\n  try: return now()\n  finally: now()", "now() 1/2, now() 2/2"),
        ("[{now() for _ in 'a'} for _ in 'a']; now()", "now() 1/2, now() 2/2"),
        pytest.param(f"if not c: {';'.join(f'n{n}' for n in range(300))}\nc.now()", "c.now() 1/1", id="long"),
    ],
)
def test_call_is_described_as_it_is_written(source, expected):
    names = {"nullcontext": nullcontext, "is_example": True}
    exec(f"async def main(c, now):\n{indent(source, '  ')}", names)
    for _ in range(20):  # The interpreter rewrites code that runs often.
        clock = Clock()
        with suppress(StopIteration):
            names["main"](clock, clock.now).send(None)
        assert ", ".join(clock.seen) == expected
