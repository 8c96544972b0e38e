"""The quotas of the limits in ``RATES``, and the stored usage of those that are caps."""

from dataclasses import dataclass, replace
from datetime import UTC, date, datetime, time, timedelta
from typing import Final, Literal, TypeAlias, cast
from zoneinfo import ZoneInfo

from django_belay.records.slices import hash_key

Unit: TypeAlias = Literal["calls", "tokens", "running", "usd"]

RESETS: Final = ("daily", "monthly")
#: The ``period`` of the row that has the amount which ``rates.put()`` gave a key.
OWN_AMOUNT: Final = ""


@dataclass(slots=True, kw_only=True, frozen=True)
class Quota:
    """The calls or tokens in any ``period_s`` seconds, the calls that run at once, or a *cap*, which ``resets``.

    Attributes:
        allowed: The number of units. Dollars are counted in millionths.
        timezone: The zone of a cap's calendar.
    """

    allowed: int
    unit: Unit = "calls"
    period_s: int = 0
    resets: str = ""
    timezone: str = ""
    per_key: bool = False

    @classmethod
    def parse(cls, signature: str) -> Quota:
        """Return the quota that has this ``signature``."""
        name, _, text = signature.rpartition("=")
        unit, (allowed, period, *zone) = cast(Unit, name or "calls"), text.split("/", 2)
        if zone:
            return cls(allowed=int(allowed), unit=unit, resets=period, timezone=zone[0])
        return cls(allowed=int(allowed), unit=unit, period_s=int(period))

    @property
    def signature(self) -> str:
        """A text such as ``500/60``, ``tokens=9000/60``, ``running=14/0`` or ``usd=5000000/daily/UTC``."""
        period = f"{self.resets}/{self.timezone}" if self.is_cap else self.period_s
        return f"{self.unit}={self.allowed}/{period}".removeprefix("calls=")

    @property
    def is_cap(self) -> bool:
        return bool(self.resets)

    def for_key(self, own_amount: int | None) -> Quota:
        """Return the quota as it applies to a key, which ``rates.put()`` may have given its own amount."""
        return self if own_amount is None else replace(self, allowed=own_amount)

    def get_period(self, at: date) -> str:
        """Return a cap's period at an aware time or on a local date, such as ``2030-01`` or ``2030-01-31``."""
        day = self._get_day(at).isoformat()
        return day if self.resets == "daily" else day[:7]

    def get_period_end(self, now: datetime) -> datetime:
        day = self._get_day(now)
        if self.resets == "daily":
            day += timedelta(days=1)
        else:
            day = (day.replace(day=1) + timedelta(days=31)).replace(day=1)
        # Where clocks go back across midnight, a day can start twice.
        starts = (datetime.combine(day, time(fold=fold), ZoneInfo(self.timezone)) for fold in (0, 1))
        return next(start.astimezone(UTC) for start in starts if start > now.astimezone(UTC))

    def _get_day(self, at: date) -> date:
        return at.astimezone(ZoneInfo(self.timezone)).date() if isinstance(at, datetime) else at


@dataclass(slots=True, frozen=True)
class LimitKey:
    """A limit in ``RATES`` and one of its keys. Only the keys of a cap belong to a tenant's ``schema``."""

    name: str
    key: str = ""
    schema: str = ""

    @property
    def key_hash(self) -> str:
        return hash_key(f"{self.schema}\0{self.key}" if self.schema else self.key)

    def to_columns(self) -> dict[str, str]:
        return {"name": self.name, "key_hash": self.key_hash, "key": self.key, "schema_name": self.schema}


@dataclass(slots=True, kw_only=True, frozen=True)
class CapUsage:
    """What a key has used in one period. ``allowed`` is its own amount, if ``rates.put()`` has given it one."""

    key_hash: str
    key: str
    schema: str
    usd_micros: int
    tokens: int
    allowed: int | None
