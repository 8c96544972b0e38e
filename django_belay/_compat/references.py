"""Prove that only certain objects can reach another, by counting references as CPython's garbage collector does."""

from __future__ import annotations

import gc
import heapq
import sys
from collections import Counter
from collections.abc import Callable, Iterable, Set
from contextvars import Context
from itertools import chain
from time import monotonic
from types import ModuleType

#: A context, and the mapping that it shares with its copies.
CONTEXT_TYPES = (Context, *map(type, gc.get_referents(Context())))

# The largest share of a process's time to spend on collecting garbage.
_COLLECTION_SHARE = 0.05
_collected_at = _collection_s = 0.0


def collect_garbage(since: float) -> bool:
    """Free the garbage that existed at a monotonic time, because its references count as outside ones.

    Return false if that has been done already, or would take too much of the process's time.
    """
    global _collected_at, _collection_s
    if _collected_at < min(since, monotonic() - _collection_s / _COLLECTION_SHARE):
        _collected_at = monotonic()
        gc.collect()
        _collection_s = monotonic() - _collected_at
        return True
    return False


class References:
    """The objects that some roots refer to, by ID. The caller's own variables count as outside references.

    Args:
        roots: Groups of objects to start from. Small groups and containers are explored first.
        is_owner: Returns whether an object keeps its contents to itself, whatever else refers to it.
        opaque: The classes whose instances are not explored.
    """

    def __init__(
        self, roots: Iterable[Iterable[object]], is_owner: Callable[[object], bool], opaque: tuple[type, ...]
    ) -> None:
        self._is_owner, self._opaque = is_owner, (type, ModuleType, *opaque)
        self.objects: dict[int, object] = {}
        self.edges: dict[int, list[int]] = {}
        self._owners: set[int] = set()
        self._queue = [(0, self._add(list(group))) for group in roots]

    def _add(self, one: object) -> int:
        self.objects[id(one)] = one
        if self._is_owner(one):
            self._owners.add(id(one))
        return id(one)

    def explore(self, size: int) -> bool:
        """Follow the references of up to ``size`` objects in total, and return whether others remain."""
        while self._queue and len(self.edges) < size:
            distance, key = heapq.heappop(self._queue)
            held = list(filter(gc.is_tracked, gc.get_referents(self.objects[key])))
            self.edges[key] = list(map(id, held))
            for one in held:
                is_namespace = type(one) is dict and "__spec__" in one
                if not (id(one) in self.objects or is_namespace or issubclass(type(one), self._opaque)):
                    heapq.heappush(self._queue, (distance + len(held), self._add(one)))
        return bool(self._queue)

    def find_private(self, stacks: Set[int]) -> set[int]:
        """Return the objects that can only be reached through an owner or one of the coroutines in ``stacks``."""
        objects, counts = self.objects, Counter(chain.from_iterable(self.edges.values()))
        keys = objects.keys() - self._owners - stacks
        # The dictionary and the argument account for two references.
        shared = [k for k in keys if sys.getrefcount(objects[k]) > counts[k] + 2]
        return keys - self.reach(shared, stacks)

    def reach(self, keys: Iterable[int], skipped: Set[int] = frozenset()) -> set[int]:
        """Return these objects and those that they lead to without passing through an owner."""
        found = set(new := set(keys))
        while (
            new := {held for key in new for held in self.edges.get(key, ())} - found - self._owners - skipped
        ):
            found |= new
        return found
