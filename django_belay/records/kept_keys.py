"""The unique keys that outlive their jobs, because ``scope="always"`` means forever (§5.2).

When a job with such a key is pruned, and it has succeeded or been forked, a signal in ``KEPT_KEY_SCOPE`` takes over the
key. A fork counts because it does the job's work without a key of its own. The signal is named by a digest, because a key
can be personal data, and has the job's ID, kind and state. It has no timestamp, so no SDK prunes it.

Erasing a job replaces its key with the same digest, in its row. An insert looks for that form too.

Keep this module in sync with ``_kept_key.sql``, ``delete_jobs.sql`` and ``erase_payload.sql``.
"""

from typing import Final

from django_belay.contract.job import JSON
from django_belay.contract.state import State
from django_belay.contract.uniqueness import DERIVED_PREFIX
from django_belay.records.messages import digest
from django_belay.records.reserved import (
    BEAT_RUN,
    CELERY_TASK,
    CLEANUP,
    DEBOUNCE_CURRENT,
    DEBOUNCE_NEXT,
    ENQUEUED,
    ERASED_KEY,
    JOB_ADDRESS,
    KEPT_KEY_SCOPE,
    ON_FAILURE_KEY,
    SPAWN,
    SUCCESSOR,
)

#: The keys that this app gives to jobs. None of them recurs after its job is gone, and there is no end of them.
INTERNAL_KEYS: Final = (SPAWN, ENQUEUED, CLEANUP, ON_FAILURE_KEY, CELERY_TASK, BEAT_RUN)
#: The keys that have no text of the program's, or that erasing a job treats separately.
UNCHOSEN_KEYS: Final = (
    *INTERNAL_KEYS, DEBOUNCE_CURRENT, DEBOUNCE_NEXT, DERIVED_PREFIX, ERASED_KEY, JOB_ADDRESS, SUCCESSOR,
)  # fmt: skip


def get_erased_key(unique_key: str | None, unique_mode: str | None) -> str | None:
    """Return what replaces a key when its job is erased, or ``None`` if it stays. Pruning reads a window's number."""
    if unique_key is None or unique_key.startswith(UNCHOSEN_KEYS):
        return None
    window = unique_key.rpartition("@")[2]
    has_window = unique_mode == "window" and window != unique_key and window.isascii() and window.isdigit()
    return ERASED_KEY + digest(unique_key) + (f"@{window}" if has_window else "")


def list_erased_keys(unique_key: str) -> set[str]:
    """Return the forms in which an erased job may still hold a key whose mode is not known."""
    return set(filter(None, (get_erased_key(unique_key, mode) for mode in ("always", "window"))))


def get_kept_name(unique_key: str | None, unique_mode: str | None) -> str | None:
    """Return the name under which a key can outlive its job, or ``None`` if it cannot."""
    if unique_mode != "always" or unique_key is None or unique_key.startswith(INTERNAL_KEYS):
        return None
    return unique_key.removeprefix(ERASED_KEY) if unique_key.startswith(ERASED_KEY) else digest(unique_key)


def describe_kept_key(name: str, job_id: int, kind: str, state: State) -> dict[str, JSON]:
    """Return the columns of the signal that keeps a job's key."""
    return {
        "scope": KEPT_KEY_SCOPE,
        "name": name,
        "payload": {"id": job_id, "kind": kind, "state": state},
        "inserted_at": None,
    }
