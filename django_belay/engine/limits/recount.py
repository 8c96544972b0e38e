"""Count the units of a late start from the present, so that they do not expire before the service's own count.

This serves the strict limits of queues and of steps alike.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from datetime import datetime, timedelta

from django_belay.contract.admission import Rate
from django_belay.records.slices import get_margin


def is_late_start(counted_at: datetime, rates: Sequence[Rate], now: datetime) -> bool:
    """Return whether a start is past half of the margin. The rest of it is left for the request."""
    return any(now - counted_at > get_margin(rate) / 2 for rate in rates)


class Recount:
    """One write that moves units. If it takes so long that they are late again, it is the ``previous`` of another.

    Attributes:
        counted_at: The time from which the units count after the write.
        expires_at: From this time on, other callers may have used the units in their old place.
    """

    def __init__(self, rates: Sequence[Rate], now: datetime, previous: Recount | None) -> None:
        self._began_at, self._period = now, timedelta(seconds=min(rate.period_s for rate in rates))
        self._amounts: Counter[tuple[str, int]] = Counter()
        # Allow for the time that this write takes, if the previous one took too long.
        self.counted_at: datetime = now + 2 * (now - previous._began_at) if previous else now
        self.expires_at = now + self._period

    def move(
        self, amount: int, since: datetime, list_counters: Callable[[datetime], Iterable[tuple[str, int]]]
    ) -> None:
        """Move units that were counted at ``since``, given the counters that they belong to at any time."""
        self._amounts.subtract(dict.fromkeys(list_counters(since), amount))
        self._amounts.update(dict.fromkeys(list_counters(self.counted_at), amount))
        self.expires_at = min(self.expires_at, since + self._period)

    def list_debits(self) -> list[tuple[str, int, int]]:
        return [(bucket, window, amount) for (bucket, window), amount in self._amounts.items() if amount]
