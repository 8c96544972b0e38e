"""A model of advisory locks, which a transaction holds until it commits."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TypeAlias

Locks: TypeAlias = frozenset[tuple[str, str]]  # Pairs of lock name and holder.

NO_LOCKS: Locks = frozenset()


def next_needed(wanted: Iterable[str], locks: Locks, holder: str) -> str | None:
    """Return the next lock that ``holder`` must acquire, or ``None`` if it holds them all."""
    return next((lock for lock in wanted if (lock, holder) not in locks), None)


def acquire(locks: Locks, lock: str, holder: str) -> Locks | None:
    """Return ``locks`` with ``lock`` acquired, or ``None`` if it is already held."""
    return None if any(held == lock for held, _ in locks) else locks | {(lock, holder)}


def release(locks: Locks, holder: str) -> Locks:
    """Return ``locks`` without the locks of ``holder``."""
    return frozenset(entry for entry in locks if entry[1] != holder)
