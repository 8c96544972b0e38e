"""Emit a job's events and publish its current value, without repeating the calls of earlier runs."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

import orjson

from django_belay.contract.job import JSON
from django_belay.contract.json_value import dump_jsonb
from django_belay.contract.names import STATE_SIGNAL, job_scope
from django_belay.contract.step_history import EMITTED
from django_belay.engine.context.attempt import Attempt
from django_belay.engine.context.fingerprints import fingerprint
from django_belay.exceptions import JobNotFound, LeaseLost, PayloadTooLarge


def emit(attempt: Attempt, payload: JSON) -> int:
    """Append an event and return its sequence number, or return 0 if an earlier run has emitted it."""
    attempt.calls.check_stop()
    with attempt.run.engine():
        stored = _check_payload(attempt, payload, "the event")
        return _write_once(attempt, stored, partial(_append, attempt, stored))


class Publisher:
    """The ``ctx.publish()`` calls of one run."""

    def __init__(self, attempt: Attempt) -> None:
        self._attempt = attempt
        self._has_earlier_value: bool | None = None
        self._skipped: list[JSON] = []
        attempt.calls.on_end.append(self._end)

    def publish(self, value: JSON) -> None:
        """Replace the job's value, unless an earlier run has made this call."""
        attempt = self._attempt
        attempt.calls.check_stop()
        with attempt.run.engine():
            stored = _check_payload(attempt, value, "the published value")
            self._skipped = [stored]
            if (
                not _write_once(attempt, [STATE_SIGNAL, stored], partial(self._put, stored))
                and self._is_new()
            ):
                self._put(stored)

    def _is_new(self) -> bool:
        """Return whether the runs that made the history published nothing for this job, as in a fork."""
        if self._has_earlier_value is None:
            attempt = self._attempt
            find = partial(
                attempt.services.storage.find_signal, [job_scope(attempt.run.job.id)], STATE_SIGNAL
            )
            self._has_earlier_value = attempt.steps.retry(find) is not None
        return not self._has_earlier_value

    def _end(self, has_snoozed: bool) -> None:
        # A job that returns without reaching its last record took another path, and was not replaying after all.
        if self._skipped and not has_snoozed and self._attempt.is_replaying():
            self._put(self._skipped[0])

    def _put(self, value: JSON) -> int:
        services, lease = self._attempt.services, self._attempt.run.lease

        def put() -> bool:
            with services.gate:
                return services.storage.put_state(lease, value, now=services.clock.now())

        if not self._attempt.steps.retry(put):
            raise LeaseLost
        self._skipped = []
        return 1


def _check_payload(attempt: Attempt, payload: JSON, what: str) -> JSON:
    data, limit = dump_jsonb(payload, path="payload"), attempt.services.options.max_signal_bytes
    if len(data) > limit:
        raise PayloadTooLarge(what, size=len(data), limit=limit, setting="MAX_SIGNAL_BYTES")
    return orjson.loads(data)


def _write_once(attempt: Attempt, content: JSON, write: Callable[[], int]) -> int:
    """Return the result of ``write``, or 0 without calling it if an earlier run has made this call."""
    calls = attempt.calls
    if calls.frame.parents or not attempt.root.live_tasks:
        return 0 if attempt.is_replaying() else write()
    # The later records of other tasks do not show that this one got here.
    name = EMITTED + calls.local_name(fingerprint(content)[:12])
    if attempt.steps.find(name):
        return 0
    attempt.steps.record(name, result := write())
    return result


def _append(attempt: Attempt, payload: JSON) -> int:
    services = attempt.services

    def append() -> int:
        with services.gate:
            try:
                return services.storage.append_event(attempt.run.job.id, payload, now=services.clock.now())
            except JobNotFound:
                raise LeaseLost from None

    return attempt.steps.retry(append)
