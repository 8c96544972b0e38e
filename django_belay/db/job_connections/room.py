"""Work out how many more connections a server has room for, from one count of those of all its clients.

This limit differs from a process's ``budget``, which needs no count. The budget keeps one process from taking the share
of the others, and this limit keeps them all from locking out the web servers.
"""

import math
from collections.abc import Sequence
from typing import NamedTuple

#: The fraction of a server's connections that the jobs of one worker may hold.
WORKER_SHARE = 0.5
#: Jobs do without the connections that would exceed this fraction, counting all clients.
HIGH_WATER = 0.8
#: A process may hold this many above ``HIGH_WATER``, so that it makes progress on a busy server.
MINIMUM = 2
#: A process that already has a connection leaves this many of the server's connections free.
LAST_CONNECTIONS = 2
#: The connections that stay free if two workers count at the same time, and then both start jobs.
SPARE = 4
#: At the first count after a pause, other processes that start at the same time have yet to connect.
STARTING_SPARE = 8


class Room(NamedTuple):
    """The tightest of the limits of the server, the database and the role. If none is known, there is no limit.

    Attributes:
        free: The connections that no client has.
        below_high_water: Those of them below ``HIGH_WATER``. Above it, this is negative.
    """

    capacity: int | None = None
    free: float = math.inf
    below_high_water: float = math.inf

    @classmethod
    def under(cls, limits: Sequence[tuple[int, int]]) -> Room:
        """Return the room under some limits, each given as its capacity and its connections in use."""
        if not limits:
            return cls()
        return cls(
            capacity=min(capacity for capacity, _ in limits),
            free=min(capacity - used for capacity, used in limits),
            below_high_water=min(int(capacity * HIGH_WATER) - used for capacity, used in limits),
        )

    def for_threads(self, spare: int) -> float:
        """Return how many more connections threads may open, if ``spare`` must stay free. It may be negative."""
        return min(self.below_high_water, self.free - spare)

    def for_sized_pool(self, spare: int, *, shares: int) -> float:
        """Return the same for a pool whose size the project has stated, which may exceed ``HIGH_WATER``.

        Each of the other ``shares`` may see the same count, and open two connections: one for a job and one for the storage.
        """
        return max(self.for_threads(spare), self.free - spare - 2 * (shares - 1))

    def for_isolated_jobs(self, *, processes: int, is_starting: bool) -> tuple[float, float]:
        """Return how many more connections isolated jobs may reserve, and how many if their queue has no other job.

        A thread counts again once it has connected, but these jobs connect only some time after they are admitted.
        Each of a worker's ``processes`` therefore takes only its share, since the others may see the same count.
        """
        if self.capacity is None:
            return math.inf, math.inf
        spare, last = (STARTING_SPARE, STARTING_SPARE) if is_starting else (SPARE, LAST_CONNECTIONS)
        share = math.ceil(max(self.free - spare, 0) * WORKER_SHARE / processes)
        return min(self.below_high_water, share), self.free - last
