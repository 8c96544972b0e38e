"""Make an action treat a job that waits in place like a parked one, by having its run park first."""

from __future__ import annotations

import time

from django_belay import conf
from django_belay.contract.actions import Action, Cancel, Freeze, Move, Reschedule
from django_belay.contract.names import job_scope
from django_belay.db import storage_for_client
from django_belay.records.reserved import IN_PLACE, PARK_REQUEST
from django_belay.storage.base import Controlled, Storage, writes

#: How long to wait for the runs. One that is in the middle of a step stays a running job.
TIMEOUT_S = 0.6
POLL_S = 0.005


def complete(action: Action, results: list[Controlled]) -> list[Controlled]:
    """Finish an action on the jobs that it found running, if they were only waiting in place."""
    running = [result.job_id for result in results if result.state == "running"]
    if not (running and isinstance(action, Cancel | Freeze | Move | Reschedule)):
        return results
    client = storage_for_client()
    if client.session.is_in_callers_transaction():  # Workers would not see the request.
        return results
    if not (parked := _park(storage := client.storage, running)):
        return results
    if isinstance(action, Cancel):  # The request has turned their parking into a cancellation.
        states = {pk: status.state for pk, status in storage.get_run_statuses(parked).items()}
        changed = [Controlled(job_id=pk, state=state) for pk, state in states.items() if state == "cancelled"]
    else:
        changed = writes.control(storage, action, parked, conf.clock().now())
    by_id = {result.job_id: result for result in changed}
    return [by_id.get(result.job_id, result) for result in results]


def _park(storage: Storage, job_ids: list[int]) -> list[int]:
    """Ask the runs that have waited in place to park, and return the IDs of the jobs in which they have ended."""
    found = {pk: storage.find_signal([job_scope(pk)], IN_PLACE) for pk in job_ids}
    markers = {pk: signal.payload for pk, signal in found.items() if signal}

    def find_current() -> set[int]:
        statuses = storage.get_run_statuses(list(markers)) if markers else {}
        return {pk for pk, status in statuses.items() if status.leased_by == markers[pk]}

    remaining = find_current()
    for job_id in remaining:
        storage.put_signal(job_scope(job_id), PARK_REQUEST, None, now=conf.clock().now())
    deadline = time.monotonic() + TIMEOUT_S
    while remaining and time.monotonic() < deadline:
        time.sleep(POLL_S)
        remaining = find_current()
    return sorted(markers.keys() - remaining)
