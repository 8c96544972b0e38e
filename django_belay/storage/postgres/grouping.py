"""Write many transitions in few transactions, without letting one failure block the others."""

import time
from collections.abc import Callable, Hashable, Iterable, Mapping, Sequence

from django_belay.exceptions import Contended, StatementTimeout, Unavailable
from django_belay.storage.postgres.session import Session


class GroupContended(Contended):
    """A lock that the whole group needs is unavailable, so retrying its members individually is useless."""


# After this many statement timeouts, assume a server outage rather than individual locks.
MAX_TIMEOUTS = 3
# One thread writes all acks of a process and another reclaims leases, so neither may block on a stalled
# session. This is long enough for a lease renewal (milliseconds) and for deadlock detection (one second).
MAX_WAIT_MS = 2_000
# The lock timeout for the remaining transactions once a call has used up MAX_WAIT_MS.
MIN_WAIT_MS = 50
# A transaction for unrelated jobs waits for only this share of the time, because it delays all of them and
# meanwhile holds their locks.
MIXED_WAIT_SHARE = 1 / 8


def chunks[T](items: Sequence[T], size: int) -> list[Sequence[T]]:
    """Split ``items`` into consecutive chunks of at most ``size`` items."""
    return [items[start : start + size] for start in range(0, len(items), size)]


def group_by(indices: Iterable[int], get_key: Callable[[int], Hashable]) -> list[list[int]]:
    """Split ``indices`` into groups with the same key, in order of first appearance."""
    groups: dict[Hashable, list[int]] = {}
    for index in indices:
        groups.setdefault(get_key(index), []).append(index)
    return list(groups.values())


def create_wait_budget(session: Session) -> Callable[[], int | None]:
    """Return a function that gives the next transaction's lock timeout in milliseconds.

    All transactions share a budget of ``MAX_WAIT_MS``. Inside a caller's transaction there is no timeout,
    because it would remain in effect after the call.
    """
    if session.is_joined():
        return lambda: None
    deadline = time.monotonic() + MAX_WAIT_MS / 1000
    return lambda: max(int((deadline - time.monotonic()) * 1000), MIN_WAIT_MS)


def send_grouped[R](
    groups: Sequence[Sequence[int]],
    send: Callable[[Sequence[int]], Mapping[int, R | Exception]],
    get_locks: Callable[[int], Hashable] = lambda index: None,
) -> tuple[dict[int, R], dict[int, Exception]]:
    """Call ``send`` for each group of indices, and return the results and the errors by index.

    ``send`` may return an exception for individual members. If it raises, retry the members with the same
    locks together, and then one by one. During an outage that would only multiply the timeouts, so fail all
    remaining groups with the same error.
    """
    results: dict[int, R] = {}
    failures: dict[int, Exception] = {}
    outage: Exception | None = None
    timeouts = 0
    for group in groups:
        if outage is not None:
            failures.update(dict.fromkeys(group, outage))
            continue
        try:
            for index, result in send(group).items():
                if isinstance(result, Exception):
                    failures[index] = result
                else:
                    results[index] = result
        except Exception as error:
            is_timeout = isinstance(error, StatementTimeout)
            timeouts += is_timeout
            may_be_lock = is_timeout and timeouts < MAX_TIMEOUTS
            parts = group_by(group, get_locks)
            if is_outage(error) and not (len(group) > 1 and may_be_lock):
                failures.update(dict.fromkeys(group, error))
                outage = None if may_be_lock else error
            elif isinstance(error, GroupContended) and len(parts) == 1:
                failures.update(dict.fromkeys(group, error))
            elif len(group) == 1:
                failures[group[0]] = error
            else:
                succeeded, failed = send_grouped(parts if len(parts) > 1 else chunks(group, 1), send)
                results.update(succeeded)
                failures.update(failed)
    return results, failures


def is_outage(error: Exception) -> bool:
    """Return whether the server is unavailable, as opposed to a lock being held."""
    return isinstance(error, Unavailable) and not isinstance(error, Contended)
