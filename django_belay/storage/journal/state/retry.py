"""Store-v2's retry policy v1, which defines the valid retry times in a core job's records.

Unlike the default backoff in ``contract.backoff``, it never exceeds 60 seconds, even with jitter.
"""

from django_belay.storage.journal.format.limits import MAX_TIME


def delay_ms(attempt: int) -> int:
    """Return the retry delay without jitter: 1 second, doubling per attempt up to 60 seconds."""
    return 60_000 if attempt >= 7 else 1000 << (attempt - 1)


def jitter_ms(attempt: int) -> int:
    """Return the maximum jitter: a quarter of the delay, limited so that the total is at most 60 seconds."""
    delay = delay_ms(attempt)
    return min(delay // 4, 60_000 - delay)


def due_window(attempt: int, at: int) -> tuple[int, int]:
    """Return the earliest and latest valid retry times for an attempt that finished at time ``at``."""
    earliest = at + delay_ms(attempt)
    return min(MAX_TIME, earliest), min(MAX_TIME, earliest + jitter_ms(attempt))
