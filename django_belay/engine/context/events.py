"""Append to a job's event stream, without repeating the events of earlier runs."""

from __future__ import annotations

import orjson

from django_belay.contract.job import JSON
from django_belay.contract.json_value import dump_jsonb
from django_belay.contract.step_history import EMITTED
from django_belay.engine.context.attempt import Attempt
from django_belay.engine.context.fingerprints import fingerprint
from django_belay.exceptions import JobNotFound, LeaseLost, PayloadTooLarge


def emit(attempt: Attempt, payload: JSON) -> int:
    """Append an event and return its sequence number, or return 0 if an earlier run has emitted it."""
    calls, services = attempt.calls, attempt.services
    calls.check_stop()
    with attempt.run.engine():
        data, limit = dump_jsonb(payload, path="payload"), services.options.max_signal_bytes
        if len(data) > limit:
            raise PayloadTooLarge("the event", size=len(data), limit=limit, setting="MAX_SIGNAL_BYTES")
        stored = orjson.loads(data)
        if calls.frame.parents or not attempt.root.live_tasks:
            return 0 if attempt.is_replaying() else _append(attempt, stored)
        # The later records of other tasks do not show that this one got here.
        name = EMITTED + calls.local_name(fingerprint(stored)[:12])
        if attempt.steps.find(name):
            return 0
        attempt.steps.record(name, seq := _append(attempt, stored))
        return seq


def _append(attempt: Attempt, payload: JSON) -> int:
    services = attempt.services

    def append() -> int:
        with services.gate:
            try:
                return services.storage.append_event(attempt.run.job.id, payload, now=services.clock.now())
            except JobNotFound:
                raise LeaseLost from None

    return attempt.steps.retry(append)
