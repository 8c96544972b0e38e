"""Prove that only certain objects can reach another, by counting references as CPython's garbage collector does.

A job may park only if its tasks are waiting for each other, and not for something outside the job. A task that
awaits an ``asyncio.Event`` looks the same in both cases, but only code that can reach the event can set it.

``References`` follows the references from some roots, and counts those that it finds to each object. If Python's own
count is higher, something outside the explored objects refers to it too. That object is *shared*, and so is
everything that it leads to. The rest are *private*. For example::

    outside = [[]]
    job = [[], outside]
    graph = References([[job]], is_owner=lambda one: one is job, opaque=())
    graph.explore(100)
    private = graph.find_private(set())

``job[0]`` has one reference, which the search found, so it is private. ``job[1]`` also has the variable ``outside``,
so it is shared, and with it ``outside[0]``. ``job`` has a variable too, but as an *owner* it does not expose its items.

Stopping the search early leaves references uncounted, so it can only make a private object seem shared.
``engine/durable/concurrency/dependencies.py`` chooses the roots and owners for a job.

A variable in this module that holds an explored object is a reference too. Keep IDs instead.
"""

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
# The monotonic time at which the last collection started, and its duration.
_collected_at = 0.0
_collection_s = 0.0
# While find_private() counts an object's references, it has two of its own: one in ``References.objects`` and one
# as the argument of sys.getrefcount().
_OWN_REFERENCES = 2


def collect_garbage(since: float) -> bool:
    """Free the garbage that existed at a monotonic time, because its references count as outside ones.

    Return false if that has been done already, or would take too much of the process's time.
    """
    global _collected_at, _collection_s
    is_needed = _collected_at < since
    is_affordable = _collected_at < monotonic() - _collection_s / _COLLECTION_SHARE
    if not (is_needed and is_affordable):
        return False
    _collected_at = monotonic()
    gc.collect()
    _collection_s = monotonic() - _collected_at
    return True


class References:
    """The objects that some roots refer to, by ID. The caller's own variables count as outside references.

    Args:
        roots: Groups of objects to start from. Small groups and containers are explored first.
        is_owner: Returns whether an object keeps its contents to itself, whatever else refers to it.
        opaque: The classes whose instances are not explored.

    Attributes:
        objects: The objects that have been found, by ID.
        edges: For each object that has been explored, the IDs of those that it refers to, once per reference.
    """

    def __init__(
        self, roots: Iterable[Iterable[object]], is_owner: Callable[[object], bool], opaque: tuple[type, ...]
    ) -> None:
        self._is_owner = is_owner
        self._opaque = (type, ModuleType, *opaque)
        self.objects: dict[int, object] = {}
        self.edges: dict[int, list[int]] = {}
        self._owners: set[int] = set()
        # A heap of the objects to explore, as (distance, ID). Passing through an object adds the number of its
        # references to the distance, so that a large container does not use up the search.
        self._queue = [(0, self._add(list(group))) for group in roots]

    def _add(self, one: object) -> int:
        self.objects[id(one)] = one
        if self._is_owner(one):
            self._owners.add(id(one))
        return id(one)

    def explore(self, size: int) -> bool:
        """Follow the references of up to ``size`` objects in total, and return whether others remain."""
        while self._queue and len(self.edges) < size:
            distance, object_id = heapq.heappop(self._queue)
            # An object that the collector does not track, such as a string, cannot lead to a future.
            referents = list(filter(gc.is_tracked, gc.get_referents(self.objects[object_id])))
            self.edges[object_id] = list(map(id, referents))
            for referent in referents:
                if id(referent) in self.objects:
                    continue
                # Any code can reach a module's variables, so their references count as outside ones.
                is_module_namespace = type(referent) is dict and "__spec__" in referent
                if is_module_namespace or issubclass(type(referent), self._opaque):
                    continue
                heapq.heappush(self._queue, (distance + len(referents), self._add(referent)))
        return bool(self._queue)

    def find_private(self, stacks: Set[int]) -> set[int]:
        """Return the objects that can only be reached through an owner or one of the coroutines in ``stacks``."""
        objects = self.objects
        found_references = Counter(chain.from_iterable(self.edges.values()))
        candidates = objects.keys() - self._owners - stacks
        shared = [
            object_id
            for object_id in candidates
            if sys.getrefcount(objects[object_id]) > found_references[object_id] + _OWN_REFERENCES
        ]
        return candidates - self.reach(shared, stacks)

    def reach(self, object_ids: Iterable[int], skipped: Set[int] = frozenset()) -> set[int]:
        """Return these objects and those that they lead to without passing through an owner or a skipped object."""
        newest = set(object_ids)
        reached = set(newest)
        while newest:
            referents = {referent for object_id in newest for referent in self.edges.get(object_id, ())}
            newest = referents - reached - self._owners - skipped
            reached |= newest
        return reached
