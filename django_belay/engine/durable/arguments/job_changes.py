"""Keep a step's patch from overwriting what the job's own code has done to the same container.

A patch has everything that changed while its step ran, including the work of the job's other tasks::

    async def download(page):
        size = await fetch(page, state)
        state["done"] += size

The record of each ``fetch()`` may have a value of ``"done"``. A replay runs the additions again, and may be past that value
when it gets to the record. A patch therefore leaves alone each item that the job has changed since the call began.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from itertools import count
from typing import Any

from django_belay.engine.durable.arguments.argument_changes import Snapshot, read_items


@dataclass
class _Followed:
    """A container, its items after its latest patch, and when the job last changed each of them."""

    container: object
    items: dict[Any, Any]
    seen_at: int
    changed_at: dict[Any, int] = field(default_factory=dict)


class JobChanges:
    """Follows the containers that a run patches while it has several tasks. Times are ticks of ``clock``."""

    def __init__(self) -> None:
        self.clock = count()
        self.followed: dict[int, _Followed] = {}

    def list_since(self, snapshot: Snapshot, began_at: int, is_same: Callable[[Any, Any], bool]) -> set[Any]:
        """Return the keys, fields or members that the job has changed since the call that took a snapshot."""
        container = snapshot.value
        at_call = _by_key(container, snapshot.contents)
        followed = self.followed.setdefault(id(container), _Followed(container, at_call, began_at))
        states = [(at_call, began_at)] if followed.seen_at < began_at else []
        for items, time in (*states, (_read(container), next(self.clock))):
            before, followed.items, followed.seen_at = followed.items, items, time
            for key in before.keys() | items.keys():
                if not (key in before and key in items and is_same(before[key], items[key])):
                    followed.changed_at[key] = time
        return {key for key, time in followed.changed_at.items() if time > began_at}

    def note_patched(self, container: object) -> None:
        if followed := self.followed.get(id(container)):
            followed.items = _read(container)


def _read(container: object) -> dict[Any, Any]:
    return _by_key(container, read_items(container) or {})


def _by_key(container: object, contents: dict[Any, Any]) -> dict[Any, Any]:
    return dict.fromkeys(contents.values()) if isinstance(container, set) else contents
