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


@dataclass(frozen=True)
class Repair:
    """Stands for ``if next_call_was(step): then`` and ``else: otherwise``."""

    step: str
    then: str | None = None
    otherwise: str | None = None


Call: TypeAlias = str | Guard | Repair


@dataclass(frozen=True)
class Release:
    """A release, and what goes wrong in it.

    Attributes:
        lacks_guard: It changes the calls without a guard. The next release repairs that.
        has_typos: It has a typo in the job, in a step and in the child job. Each order meets one of them.
        has_outage: The bank goes down during its deployment, until the new orders have used up their attempts.
    """

    change: str
    calls: tuple[Call, ...]
    lacks_guard: bool = False
    has_typos: bool = False
    has_outage: bool = False


_SCREEN = Guard("screen", new="screen")
_QUOTE = Guard("quote", new="quote")
_NO_RESERVE = Guard("no-reserve", old="reserve")
_VALIDATE = Repair("validate", then="validate")
_AUDIT = Repair("charge", otherwise="audit")
_SHIP = ("pack", "ship", "deliver")
_PAY = ("charge", *_SHIP, "thank")
_CHECK = (_VALIDATE, _NO_RESERVE, _SCREEN, _QUOTE)

RELEASES = (
    Release("the first release", ("validate", "reserve", "charge", *_SHIP)),
    Release("a step added, with a guard", ("validate", "reserve", _SCREEN, "charge", *_SHIP)),
    Release("a step added at the end", ("validate", "reserve", _SCREEN, *_PAY), has_outage=True),
    Release("a step removed, without a guard", ("reserve", _SCREEN, *_PAY), lacks_guard=True),
    Release("its repair", (_VALIDATE, "reserve", _SCREEN, *_PAY)),
    Release("a step added, with a guard", (_VALIDATE, "reserve", _SCREEN, _QUOTE, *_PAY)),
    Release("a step removed, with a guard", (*_CHECK, *_PAY), has_outage=True),
    Release("a step added, without a guard", (*_CHECK, "audit", *_PAY), lacks_guard=True),
    Release("its repair", (*_CHECK, _AUDIT, *_PAY)),
    Release("three typos", (*_CHECK, _AUDIT, *_PAY), has_typos=True),
    Release("their fix", (*_CHECK, _AUDIT, *_PAY)),
    Release(
        "a step moved, with a guard",
        (
            _VALIDATE,
            _NO_RESERVE,
            _SCREEN,
            Guard("late", old=_QUOTE),
            _AUDIT,
            "charge",
            Guard("late", new="quote"),
            *_PAY[1:],
        ),
    ),
)
