"""Keep a node whose clock is wrong from reclaiming live jobs and pruning recent data."""

import threading
import time
from datetime import datetime

from django_belay.engine.clock import measure_skew
from django_belay.engine.services import Services
from django_belay.engine.telemetry import sweeper_log

WARNING_INTERVAL_S = 60.0
#: A larger difference is reported even if leases are long enough to tolerate it, because jobs run early or late.
MAX_UNREPORTED_S = 60.0


class ClockCheck:
    """Compares this node's clock with the storage backend's. Threads may share it.

    Attributes:
        skew_s: How far this node's clock was ahead at the last check, or zero if the difference was tolerable.
    """

    def __init__(self, services: Services) -> None:
        self._services = services
        self._lock = threading.Lock()
        self._warn_at = 0.0  # Zero while the clock is not skewed.
        self.skew_s = 0.0

    def read(self) -> datetime | None:
        """Return this node's time, or ``None`` if it differs too much from the storage backend's."""
        now, skew = measure_skew(self._services.clock, self._services.storage.read_clock)
        skew_s = skew.total_seconds()
        tolerated_s = self._services.options.lease_ttl.total_seconds() / 3
        with self._lock:
            self.skew_s = skew_s if abs(skew_s) > min(tolerated_s, MAX_UNREPORTED_S) else 0.0
            if abs(skew_s) <= tolerated_s:
                if self._warn_at:
                    sweeper_log.warning("This node's clock is synchronized again; resumed sweeping.")
                self._warn_at = 0.0
                return now
            if time.monotonic() >= self._warn_at:
                self._warn_at = time.monotonic() + WARNING_INTERVAL_S
                sweeper_log.warning(
                    "This node's clock differs from the storage backend's by %.1f s, more than a third of the "
                    "lease duration. Sweeping is paused on this node. Synchronize its clock with NTP.",
                    skew_s,
                )
        return None
