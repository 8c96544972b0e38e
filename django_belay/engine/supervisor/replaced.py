"""Report the jobs that a newer call has cancelled while no worker had them.

The storage cancels them, possibly in a process that has none of the project's receivers, and leaves a signal for each.
"""

from itertools import batched

from django_belay.engine.services import Services
from django_belay.engine.telemetry import call_hook
from django_belay.records.reserved import REPLACED_SCOPE
from django_belay.storage.base import Storage

BATCH = 200


def announce_replaced(services: Services, storage: Storage) -> int:
    """Send ``job_finished`` once for each such job, and return their number. Without receivers, this reads nothing."""
    hooks, registry, count = services.hooks, services.registry, 0
    if not (registry.extensions or any(hooks.wants_outcome(definition.kind) for definition in registry)):
        return 0
    ids = sorted(int(signal.name) for signal in storage.list_signals(REPLACED_SCOPE))
    for batch in batched(ids, BATCH, strict=False):
        if taken := storage.clear_marks(REPLACED_SCOPE, batch):  # Another sweeper has taken the others.
            call_hook(hooks.jobs_cancelled, taken)
            count += len(taken)
    if count:
        call_hook(hooks.thread_ended)  # Close the connections that receivers opened.
    return count
