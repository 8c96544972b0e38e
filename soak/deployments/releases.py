"""The releases of the order job. Each is a list of calls, which ``jobs.py`` makes in order."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TypeAlias


@dataclass(frozen=True)
class Guard:
    """Stands for ``if patched(name): new`` and ``else: old``."""

    name: str
    new: str | None = None
    old: Call | None = None


Call: TypeAlias = str | Guard


@dataclass(frozen=True)
class Release:
    change: str
    calls: tuple[Call, ...]
    is_bad: bool = False


_SCREEN = Guard("screen", new="screen")
_QUOTE = Guard("quote", new="quote")
_NO_RESERVE = Guard("no-reserve", old="reserve")
_PAY = ("charge", "sleep", "ship")

RELEASES = (
    Release("the first release", ("reserve", *_PAY)),
    Release("a step added, with a guard", ("reserve", _SCREEN, *_PAY)),
    Release("a step added at the end", ("reserve", _SCREEN, *_PAY, "thank")),
    Release("a step removed, without a guard", (_SCREEN, *_PAY, "thank"), is_bad=True),
    Release("a rollback", ("reserve", _SCREEN, *_PAY, "thank")),
    Release("a step added, with a guard", ("reserve", _SCREEN, _QUOTE, *_PAY, "thank")),
    Release("a step removed, with a guard", (_NO_RESERVE, _SCREEN, _QUOTE, *_PAY, "thank")),
    Release(
        "a step added, without a guard", (_NO_RESERVE, _SCREEN, _QUOTE, "audit", *_PAY, "thank"), is_bad=True
    ),
    Release("a rollback", (_NO_RESERVE, _SCREEN, _QUOTE, *_PAY, "thank")),
    Release("the same code", (_NO_RESERVE, _SCREEN, _QUOTE, *_PAY, "thank")),
    Release(
        "a step moved, with a guard",
        (
            _NO_RESERVE,
            _SCREEN,
            Guard("late", old=_QUOTE),
            "charge",
            Guard("late", new="quote"),
            *_PAY[1:],
            "thank",
        ),
    ),
)
