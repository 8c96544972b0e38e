"""Divide a worker process's free slots fairly among its queues."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence


def share_slots(
    free: int, capacities: Sequence[tuple[str, int]], *, quiet: Collection[str] = ()
) -> dict[str, int]:
    """Divide free slots equally among queues, redistributing the slots that a queue cannot use.

    Args:
        capacities: Each queue with the number of jobs it may still start. Earlier queues win scarce slots.
        quiet: Recently empty queues, which get at most one slot while other queues are busy.
    """
    open_queues = [(queue, capacity) for queue, capacity in capacities if capacity > 0]
    if quiet and not all(queue in quiet for queue, _ in open_queues):
        open_queues = [(queue, 1 if queue in quiet else capacity) for queue, capacity in open_queues]
    shares: dict[str, int] = {}
    remaining = dict(open_queues)
    while free > 0 and remaining:
        share = max(free // len(remaining), 1)
        for queue in list(remaining):
            granted = min(share, remaining[queue], free)
            if granted:
                shares[queue] = shares.get(queue, 0) + granted
            free -= granted
            remaining[queue] -= granted
            if not remaining[queue]:
                del remaining[queue]
    return shares


def rotate_queues(
    capacities: Sequence[tuple[str, int]], offset: int, *, quiet: Collection[str] = ()
) -> list[tuple[str, int]]:
    """Return the queues with capacity, rotated by ``offset``, with recently empty queues last.

    Busy queues rotate separately. Otherwise a queue listed after five empty, paused or full queues would get
    the only free slot six times as often as the others.
    """
    busy = [entry for entry in capacities if entry[1] > 0 and entry[0] not in quiet]
    return [
        *_rotate(busy, offset),
        *_rotate([entry for entry in capacities if entry[1] > 0 and entry[0] in quiet], offset),
    ]


def _rotate(capacities: Sequence[tuple[str, int]], offset: int) -> list[tuple[str, int]]:
    if not capacities:
        return []
    start = offset % len(capacities)
    return [*capacities[start:], *capacities[:start]]


def get_capacities(
    limits: Mapping[str, int], running: Mapping[str, int], order: Sequence[str]
) -> list[tuple[str, int]]:
    """Return each queue in ``order`` with the number of jobs it may still start in this process."""
    return [(queue, limits[queue] - running.get(queue, 0)) for queue in order]
