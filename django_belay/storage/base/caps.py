"""Read and change the usage and the amounts of caps. ``put_step()`` charges them."""

from datetime import datetime
from typing import Protocol

from django_belay.records.quotas import CapUsage, LimitKey
from django_belay.records.step_limits import StepLimit
from django_belay.storage.base.declarations import read, write


class CapStorage(Protocol):
    @read()
    def list_cap_usage(self, cap: StepLimit, period: str, *, limit: int | None = None) -> list[CapUsage]:
        """Return the keys that have usage in a period or an amount of their own, starting with the highest usage.

        If the cap has a ``key_hash``, return only that key.
        """

    @write(repeatable=True)
    def put_cap(self, key: LimitKey, *, usd_micros: int | None, tokens: int | None, now: datetime) -> None:
        """Give a key an amount of its own or, without one, delete that. Its line becomes due after the commit."""

    @write(repeatable=True)
    def erase_cap_usage(self, key: LimitKey, *, now: datetime) -> None:
        """Delete a key's own amount and its usage in all periods. Its line becomes due after the commit."""
