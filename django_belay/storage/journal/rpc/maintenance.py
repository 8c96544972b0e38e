"""The journal owner's background tasks: ownership checks, disk space warnings and compaction."""

import threading
import time
from collections.abc import Callable
from dataclasses import dataclass
from datetime import datetime
from typing import Final

from django_belay.exceptions import JournalError
from django_belay.storage.journal.files import layout
from django_belay.storage.journal.files.compaction import CompactionReport, compact, make_throttle
from django_belay.storage.journal.files.journal import Journal
from django_belay.storage.journal.format.manifest import Retention
from django_belay.storage.journal.format.segment import HEADER_BYTES
from django_belay.storage.journal.store.stats import free_bytes
from django_belay.storage.journal.store.store import JournalStore
from django_belay.storage.journal.store.timestamps import floor_ms
from django_belay.utils.log import get_logger

logger = get_logger("django_belay.journal")

_MEBIBYTE: Final = 2**20
_CHECK_INTERVAL_S: Final = 1.0
#: Log a warning when the free space, excluding the reserve, drops below this.
_LOW_SPACE_BYTES: Final = 64 * _MEBIBYTE
_MAX_INTERVAL_S: Final = 6 * 3600.0
#: Compact at this fraction of ``max_history_bytes``, to free space before new jobs are rejected.
_HISTORY_SHARE: Final = 0.75


@dataclass(frozen=True, slots=True, kw_only=True)
class Policy:
    """The thresholds for automatic compaction: bytes written, sealed segments and expired jobs.

    Reaching any one of the three triggers a compaction, as does approaching ``max_history_bytes``.

    Attributes:
        check_every_s: How often the thresholds are checked.
        min_interval_s: The minimum time since the last compaction, or since the store was created. It doubles
            after each failure, up to six hours.
        growth: The bytes written since the last compaction, as a multiple of that compaction's output.
        min_bytes: The lower bound for the ``growth`` threshold.
        max_segments: The number of segments sealed since the last compaction.
        expired_share: The fraction of jobs that are past their retention period.
        min_expired: The lower bound, in jobs, for the ``expired_share`` threshold.
        share: The fraction of time that a compaction may use. The rest is left for serving clients.
    """

    enabled: bool = True
    check_every_s: float = 30.0
    min_interval_s: float = 600.0
    growth: float = 1.0
    min_bytes: int = 64 * _MEBIBYTE
    max_segments: int = 256
    expired_share: float = 0.25
    min_expired: int = 10_000
    share: float = 0.25


@dataclass(frozen=True, slots=True, kw_only=True)
class CompactionMetrics:
    """The store measurements that determine whether to compact."""

    base_bytes: int
    tail_bytes: int
    sealed: int
    jobs: int
    expired: int
    max_history_bytes: int | None = None


def find_compaction_reason(policy: Policy, metrics: CompactionMetrics) -> str | None:
    """Return a description of the compaction threshold that was reached, or ``None`` if none was."""
    byte_threshold = max(policy.min_bytes, int(policy.growth * metrics.base_bytes))
    if metrics.tail_bytes >= byte_threshold:
        return f"{metrics.tail_bytes:,} bytes were written since the last compaction (threshold: {byte_threshold:,})"
    if metrics.sealed >= policy.max_segments:
        return (
            f"the number of segments sealed since the last compaction is {metrics.sealed:,} "
            f"(threshold: {policy.max_segments:,})"
        )
    expired_threshold = max(policy.min_expired, int(policy.expired_share * metrics.jobs))
    if metrics.expired >= expired_threshold:
        return f"{metrics.expired:,} of {metrics.jobs:,} jobs are past their retention period"
    size, limit = metrics.base_bytes + metrics.tail_bytes, metrics.max_history_bytes
    can_shrink = metrics.tail_bytes > HEADER_BYTES or metrics.expired > 0
    if limit is not None and size >= _HISTORY_SHARE * limit and can_shrink:
        return f"the segment files use {size:,} bytes (max_history_bytes: {limit:,})"
    return None


def measure(store: JournalStore) -> CompactionMetrics:
    """Return the store's compaction metrics."""
    journal, memory = store.journal, store.memory
    with journal.lock:
        authority = journal.recovered.generation
        segments = layout.list_segments(authority.segments)
        expired = memory.finished.count_pruned()
        jobs = len(memory.indexes.open) + memory.finished_count + expired
    first = authority.manifest.tail_segment_id
    tail = [size for segment_id, _, size in segments if segment_id >= first]
    return CompactionMetrics(
        base_bytes=sum(base.size for base in authority.manifest.base_segments),
        tail_bytes=sum(tail),
        sealed=max(len(tail) - 1, 0),
        jobs=jobs,
        expired=expired,
        max_history_bytes=store.capacity.max_history_bytes,
    )


def recheck(journal: Journal) -> None:
    """Verify that this process still owns the journal. Skip the check while a compaction is running."""
    if journal.compaction_lock.acquire(blocking=False):
        try:
            journal.recheck()
        finally:
            journal.compaction_lock.release()


class Maintenance:
    """A background thread that checks ownership and disk space, and starts compactions.

    Args:
        retention: The period to record in the manifest. Compaction removes the jobs that have been pruned.
        check_ownership: Raises an exception if this process no longer owns the store.
        on_failure: Called with the exception when ownership is lost or the store can't be written.
        clock: Returns the current time, which the manifest records as the time of a compaction.
    """

    def __init__(
        self,
        store: JournalStore,
        *,
        retention: Retention,
        policy: Policy,
        check_ownership: Callable[[], None],
        on_failure: Callable[[BaseException], None],
        clock: Callable[[], datetime] | None = None,
    ) -> None:
        self._store = store
        self._journal = store.journal
        self._retention = retention
        self._policy = policy
        self._check_ownership = check_ownership
        self._on_failure = on_failure
        self._clock = clock or store.read_clock
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._run, name="belay-journal-maintenance", daemon=True)
        self._compaction: threading.Thread | None = None
        self._pause_s = policy.min_interval_s
        age_ms = floor_ms(self._clock()) - self._journal.recovered.manifest.captured_at
        self._next_at = time.monotonic() + policy.min_interval_s - max(age_ms, 0) / 1000
        self._has_space = True

    def start(self) -> None:
        self._thread.start()

    def stop(self) -> None:
        """Stop the thread. A running compaction is aborted, leaving the current generation in use."""
        self._stop.set()
        for thread in (self._thread, self._compaction):
            if thread is not None and thread.ident is not None and thread is not threading.current_thread():
                thread.join()

    def _run(self) -> None:
        check_at = time.monotonic() + self._policy.check_every_s
        while not self._stop.wait(_CHECK_INTERVAL_S):
            try:
                self._check_ownership()
            except Exception as error:
                self._on_failure(error)
                return
            try:
                self._check_disk_space()
                if time.monotonic() >= check_at:
                    check_at = time.monotonic() + self._policy.check_every_s
                    self._compact_if_due()
            except Exception:
                logger.exception(
                    "Maintenance of the journal at %s failed and will be retried.", self._journal.path
                )

    def _check_disk_space(self) -> None:
        available = free_bytes(self._journal)
        if self._has_space and available < _LOW_SPACE_BYTES:
            self._has_space = False
            logger.warning(
                "The journal at %s is low on disk space: %s bytes are free, excluding a reserve of %s bytes. "
                "Free up space, or new jobs will be rejected. Reads are not affected.",
                self._journal.path, f"{max(available, 0):,}", f"{self._journal.options.reserve_bytes:,}",
            )  # fmt: skip
        elif not self._has_space and available >= 2 * _LOW_SPACE_BYTES:
            self._has_space = True
            logger.info("The journal at %s has enough disk space again.", self._journal.path)

    def _compact_if_due(self) -> None:
        """Start a compaction thread if a threshold is reached and the minimum interval has passed."""
        if not self._policy.enabled or time.monotonic() < self._next_at:
            return
        if self._compaction is not None and self._compaction.is_alive():
            return
        reason = find_compaction_reason(self._policy, measure(self._store))
        if reason is not None:
            self._compaction = threading.Thread(
                target=self._try_compact, args=(reason,), name="belay-journal-compaction", daemon=True
            )
            self._compaction.start()

    def _try_compact(self, reason: str) -> None:
        try:
            self.compact(reason)
            self._pause_s = self._policy.min_interval_s
        except Exception as error:
            if self._stop.is_set():
                return
            self._pause_s = min(2 * self._pause_s, _MAX_INTERVAL_S)
            logger.warning(
                "Could not compact the journal at %s (no data was changed; retrying in %.0f s): %s",
                self._journal.path, self._pause_s, error, exc_info=not isinstance(error, JournalError),
            )  # fmt: skip
            if self._journal.tail.poisoned:
                self._on_failure(error)
        finally:
            self._next_at = time.monotonic() + self._pause_s

    def compact(self, reason: str) -> CompactionReport:
        """Compact the store now, regardless of the thresholds.

        Raises:
            JournalError: The compaction failed and the store is unchanged. If it failed while switching
                generations, the journal is poisoned instead and the owner must shut down.
        """
        limit = self._get_compaction_limit()
        started_at = time.monotonic()
        logger.info("Compacting the journal at %s: %s", self._journal.path, reason)
        report = compact(
            self._journal,
            now_ms=floor_ms(self._clock()),
            retention=self._retention,
            pruner=self._store.memory,
            candidate_limit=limit,
            is_cancelled=self._stop.is_set,
            throttle=make_throttle(self._policy.share),
        )
        elapsed_s = time.monotonic() - started_at
        logger.info(
            "Compacted the journal at %s in %.1f s (records kept: %s, jobs removed: %s, size: %s bytes).",
            self._journal.path, elapsed_s, f"{report.kept_records:,}", f"{report.expired_jobs:,}",
            f"{report.base_bytes:,}",
        )  # fmt: skip
        return report

    def _get_compaction_limit(self) -> int:
        """Return how many bytes a compaction may write, leaving headroom for concurrent writes."""
        available = free_bytes(self._journal) - _LOW_SPACE_BYTES
        if available <= 0:
            raise JournalError(
                f"Not enough disk space to compact the journal at {self._journal.path}. Compaction writes a "
                "new copy before deleting the old one. Free up space so that it can run.",
                refusal="insufficient_headroom",
                kind="resource_limit",
                path=self._journal.path,
            )
        return available
