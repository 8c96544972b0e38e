"""Keep a step's patch from overwriting what the job's own code has done to the same container.

A patch has everything that changed while its step ran, including the work of the job's other tasks::

    async def download(page):
        size = await fetch(page, state)
        state["done"] += size

The record of each ``fetch()`` may have a value of ``"done"``. A replay runs the additions again, and may be past that value
when it gets to the record. A patch therefore leaves alone each item that the job has changed since the call began.
"""

from dataclasses import dataclass, field
from itertools import count
from typing import Any

from django_belay.engine.durable.arguments.argument_changes import Snapshot, is_same_item
from django_belay.engine.durable.arguments.contents import read_items


@dataclass
class _Followed:
    """A container, and its items after its latest patch.

    Attributes:
        patched: The keys whose values are from a patch.
        changed_after: For each key, the time of the last patch before the job's latest change to it.
    """

    container: object
    items: dict[Any, Any]
    patched_at: int = -1
    patched: set[Any] = field(default_factory=set)
    changed_after: dict[Any, int] = field(default_factory=dict)


class JobChanges:
    """Follows the containers that a run patches while it has several tasks. Times are ticks of ``clock``."""

    def __init__(self) -> None:
        self.clock = count()
        self.followed: dict[int, _Followed] = {}

    def list_since(self, snapshot: Snapshot, began_at: int) -> set[Any]:
        """Return the keys, fields or members that the job has changed since the call that took a snapshot."""
        container, now = snapshot.value, _read(snapshot.value)
        followed = self.followed.setdefault(id(container), _Followed(container, now))
        for key in _list_changed(followed.items, now):
            followed.changed_after[key] = followed.patched_at
            followed.patched.discard(key)
        followed.items = now
        # The job may have changed an item and changed it back, which only the patches in between can have seen.
        seen = {key for key, time in followed.changed_after.items() if time > began_at}
        return seen | (_list_changed(_by_key(container, snapshot.contents), now) - followed.patched)

    def note_patched(self, container: object) -> None:
        if followed := self.followed.get(id(container)):
            before, followed.items, followed.patched_at = followed.items, _read(container), next(self.clock)
            followed.patched |= _list_changed(before, followed.items)


def _list_changed(before: dict[Any, Any], after: dict[Any, Any]) -> set[Any]:
    differing = {key for key in before.keys() & after.keys() if not is_same_item(before[key], after[key])}
    return differing | (before.keys() ^ after.keys())


def _read(container: object) -> dict[Any, Any]:
    return _by_key(container, read_items(container) or {})


def _by_key(container: object, contents: dict[Any, Any]) -> dict[Any, Any]:
    return dict.fromkeys(contents.values()) if isinstance(container, set) else contents
