"""Advisory locks for state transitions.

To avoid deadlocks, every transaction locks workflows first, then signal scopes, then job rows by ID.

Scopes are in the bytewise order of their names, in which the Elixir SDK locks those of a parking job. Among
themselves, workflows and ``job:`` scopes are in hash order, which a site that still runs 2.0 uses.
"""

from collections.abc import Iterable

from django_belay.contract import names
from django_belay.storage.postgres.session import Reply, Transaction

# Advisory locks get a longer timeout than row locks. All acks for the same workflow or parent queue up for
# one lock (§7), so under load the wait can be long even though each holds it for only milliseconds.
ADVISORY_WAIT_FACTOR = 2

# The server terminates a transaction that is idle for this long, for example because its process is suspended
# or a job holds the GIL. This must far exceed the time that a transition spends between two statements.
MAX_IDLE_MS = 60_000

# This SDK shares this lock whenever it sends a signal. See ``lock_scope.sql``.
_ALL_SCOPES_LOCK = "belay_x_all_scopes"


def timeout_params(wait_ms: int | None) -> dict[str, str | None]:
    """Return the parameters of the ``{set_timeouts}`` SQL fragment.

    Pass ``None`` inside a caller's transaction, where the timeouts would remain in effect afterwards.
    """
    return {"wait_ms": None if wait_ms is None else str(wait_ms), "idle_ms": str(MAX_IDLE_MS)}


def lock(
    transaction: Transaction,
    *,
    workflows: Iterable[str] = (),
    scopes: Iterable[str] = (),
    all_scopes: bool = False,
    wait_ms: int | None = None,
) -> Reply:
    """Lock workflows and then signal scopes, until the transaction ends (§7, §8.1).

    The request is sent with the transaction's next statement, or when the returned function is called.
    If a transaction calls this twice, pass all workflows in the first call and all scopes in the second.
    ``all_scopes`` excludes this SDK's senders from every scope. That suffices for a job that waits for several
    signals, because no other sender wakes it.

    Raises:
        Contended: A lock was held for longer than ``wait_ms * ADVISORY_WAIT_FACTOR``. With ``None``, only the
            statement timeout applies.
    """
    classes = {names.workflow_lock(workflow): 0 for workflow in workflows}
    # Python orders strings as their UTF-8 bytes are ordered. The statement orders each class by hash.
    rank, was_job = 0, False
    for scope in sorted(set(scopes)):
        is_job = scope.startswith("job:")
        rank += not (is_job and was_job)
        classes[names.scope_lock(scope)], was_job = rank, is_job
    if all_scopes:
        classes[_ALL_SCOPES_LOCK] = rank + 1
    if not classes:
        return list
    timeouts = timeout_params(None if wait_ms is None else wait_ms * ADVISORY_WAIT_FACTOR)
    params = {"classes": list(classes.values()), "names": list(classes), **timeouts}
    return transaction.send("lock_advisory", params)
