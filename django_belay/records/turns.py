"""The order in which queues take turns for a step's rate limit, for a process's slots and in ``drain()``.

Each queue has a position on a virtual clock, and the earliest goes next. A turn moves it on by ``1 / weight``, so with
weights of 1 and 3, the order is a, b, b, b, a. The clock shows the position of the latest turn, and no queue falls behind
it. A queue that had no work therefore saves up no turns. This is known as start-time fair queueing.
"""

import heapq
from collections.abc import Collection, Iterator, Mapping


class Turns:
    """The positions of the queues.

    Attributes:
        weights: The weight of each queue, which defaults to 1.
    """

    def __init__(self, weights: Mapping[str, int], leads: Mapping[str, float] | None = None) -> None:
        self.weights = weights
        self._clock = 0.0
        self._positions = dict(leads or {})

    def order(self, queues: Collection[str]) -> Iterator[str]:
        """Yield the queue whose turn it is, which the caller must ``serve()`` or remove from ``queues``.

        Of several with the same position, the first in ``queues`` goes next.
        """
        heap = sorted((self._get_position(queue), index, queue) for index, queue in enumerate(queues))
        while heap:
            _, index, queue = heapq.heappop(heap)
            yield queue
            if queue in queues:
                heapq.heappush(heap, (self._get_position(queue), index, queue))

    def serve(self, queue: str, units: int = 1) -> None:
        self._clock = self._get_position(queue)
        self.charge(queue, units)

    def charge(self, queue: str, units: int) -> None:
        """Delay a queue's next turn for what it has used."""
        self._positions[queue] = self._get_position(queue) + units / self.weights.get(queue, 1)

    def get_lead(self, queue: str) -> float:
        """Return how far a queue is ahead of the clock. The leads of all queues restore the order."""
        return self._get_position(queue) - self._clock

    def _get_position(self, queue: str) -> float:
        return max(self._positions.get(queue, 0.0), self._clock)
