"""Make an action treat a job that waits in place like a parked one, by having its run park first."""

import time

from django_belay import conf
from django_belay._api.boundary import writes
from django_belay.contract.actions import Action, Cancel, Freeze, Move, Reschedule, Unfreeze
from django_belay.contract.job import RunStatus
from django_belay.contract.names import job_scope
from django_belay.db import storage_for_client
from django_belay.exceptions import StorageError
from django_belay.records.reserved import IN_PLACE, PARK_REQUEST
from django_belay.storage import base
from django_belay.storage.base import Controlled

#: How long to wait for the runs to park. A worker that gets no notifications notices within ``IDLE_POLL``.
TIMEOUT_S = 0.6
POLL_S = 0.01


def complete(action: Action, results: list[Controlled]) -> list[Controlled]:
    """Finish an action on the jobs that it found running, if they were only waiting in place."""
    running = [result.job_id for result in results if result.state == "running"]
    # The outbox can deliver an unfreeze before the preceding freeze has been completed.
    if not (running and isinstance(action, Cancel | Freeze | Move | Reschedule | Unfreeze)):
        return results
    client = storage_for_client()
    if client.session.is_in_callers_transaction():  # Workers would not see the request.
        return results
    try:
        parked = _park(client.storage, running)
    except StorageError:  # The results are still true, and a cancellation still takes effect.
        return results
    if isinstance(action, Cancel):  # The cancel flag turned each park into a cancellation.
        changed = [
            Controlled(job_id=pk, state="cancelled") for pk in parked if parked[pk].state == "cancelled"
        ]
    else:
        changed = writes.control(client.storage, action, list(parked), conf.clock().now()) if parked else []
    by_id = {result.job_id: result for result in changed}
    return [by_id.get(result.job_id, result) for result in results]


def _park(storage: base.Storage, job_ids: list[int]) -> dict[int, RunStatus]:
    """Ask the runs that wait in place to park. Return the statuses of the jobs that they no longer hold."""
    markers = {pk: found for pk in job_ids if (found := storage.find_signal([job_scope(pk)], IN_PLACE))}
    deadline, is_asked = time.monotonic() + TIMEOUT_S, False
    while markers:
        statuses = storage.get_run_statuses(list(markers))
        held = [pk for pk, status in statuses.items() if status.leased_by == markers[pk].payload]
        if not held or time.monotonic() > deadline:
            return {pk: status for pk, status in statuses.items() if pk not in held}
        for job_id in () if is_asked else held:
            # The request must be newer than the claim by the worker's clock, which wrote the marker.
            now = conf.clock().now()
            now = max(now, markers[job_id].inserted_at or now)
            storage.put_signal(job_scope(job_id), PARK_REQUEST, None, now=now)
        is_asked = True
        time.sleep(POLL_S)
    return {}
