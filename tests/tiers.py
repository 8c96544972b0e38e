"""The tier of a test decides when it runs. Each tier includes those before it."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from typing import Any

TIERS = ("quick", "merge", "release")
#: The tier of the tests that have no tier marker. In any other directory, it is "merge".
DIRECTORIES = {
    "tests/unit/journal/": "merge",
    "tests/unit/": "quick",
    "tests/model/": "quick",
    "tests/contract/": "quick",
    "tests/behaviour/engine/": "quick",
    "tests/behaviour/storage/": "quick",
    # Most of these tests start their own workers, servers or browser.
    "tests/browser/": "release",
    "tests/celery/": "release",
    "tests/crash/": "release",
    "tests/integration/worker/": "release",
    "tests/platforms/": "release",
    "tests/projects/": "release",
    "tests/windows/": "release",
}


def get_tier(path: str, markers: Collection[str] = (), storage: str = "postgres") -> str:
    """Return the latest tier among a test's markers, or else that of its directory.

    ``storage`` is the backend of the Django project. Repeating a test on the journal comes one tier later.
    """
    by_directory = next((tier for start, tier in DIRECTORIES.items() if path.startswith(start)), "merge")
    tier = next((tier for tier in reversed(TIERS) if tier in markers), by_directory)
    if storage == "journal" and "journal" not in markers:
        return "merge" if tier == "quick" else "release"
    return tier


def iter_tiers(items: list[Any], storage: str) -> Iterator[tuple[Any, str | None]]:
    """Yield each test with its tier, or with ``None`` if it can't run on this storage backend."""
    sampled = set()
    for item in items:
        markers = {marker.name for marker in item.iter_markers()}
        if storage == "postgres":
            can_run = "journal" not in markers
        else:
            can_run = "postgres" not in markers and "postgres_server" not in item.fixturenames
        tier = get_tier(item.nodeid, markers, storage) if can_run else None
        if tier == "merge" and "first_case" in markers:
            tier = "release" if item.function in sampled else "merge"
            sampled.add(item.function)
        yield item, tier


def includes(tier: str, other: str) -> bool:
    return TIERS.index(other) <= TIERS.index(tier)
