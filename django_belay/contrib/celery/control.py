"""Revoke tasks without a broker."""

from __future__ import annotations

from functools import partial
from typing import Any

from celery import Celery, states
from celery.backends.base import DisabledBackend
from celery.platforms import signals as process_signals

from django_belay import conf
from django_belay.contrib.celery import unique_key
from django_belay.contrib.celery.current import find_job, with_storage
from django_belay.contrib.celery.routing import get_settings
from django_belay.storage.base import Storage

REVOKED = "revoked"


class ControlMixin:
    """A mixin for ``app.control``."""

    app: Celery

    def revoke(
        self,
        task_id: Any,
        destination: Any = None,
        terminate: bool = False,
        signal: Any = None,
        **kwargs: Any,
    ) -> Any:
        """Record the revocation for the worker that runs the task, which may not have been sent yet."""
        number = int(process_signals.signum(signal or "SIGTERM")) if terminate else None
        backend = self.app.backend
        has_results = not isinstance(backend, DisabledBackend)
        for one_id in map(str, task_id if isinstance(task_id, list | tuple | set) else [task_id]):
            is_waiting = with_storage(partial(_revoke, task_id=one_id, signal_number=number))
            if is_waiting and has_results and backend.get_state(one_id) in (states.PENDING, states.RETRY):
                backend.mark_as_revoked(one_id, reason="revoked")
        if get_settings().is_partial:
            return super().revoke(task_id, destination, terminate, signal or "SIGTERM", **kwargs)  # type: ignore[misc]
        return None

    def broadcast(self, command: str, *args: Any, **kwargs: Any) -> Any:
        # A Celery worker that empties the broker after the switch sends "hello" when it starts.
        if not get_settings().is_partial and command != "hello":
            raise NotImplementedError(
                f"The Celery bridge does not support the remote control command {command!r}. "
                "Use the admin, belay_stats or belay_queue instead."
            )
        return super().broadcast(command, *args, **kwargs)  # type: ignore[misc]


def _revoke(storage: Storage, *, task_id: str, signal_number: int | None) -> bool:
    """Mark a task as revoked, and return whether it is waiting to run."""
    now = conf.clock().now()
    storage.put_signal(unique_key(task_id), REVOKED, {"signal": signal_number}, now=now)
    job = find_job(storage, task_id)
    if job is None:
        return not get_settings().is_partial
    # Make the job due, because the worker sends task_revoked and updates the task's chord.
    return storage.reschedule(job.id, ready_at=now, now=now).done


def find_revocation(task_id: str) -> dict[str, Any] | None:
    signal = with_storage(lambda storage: storage.find_signal([unique_key(task_id)], REVOKED))
    return None if signal is None else dict(signal.payload)


def clear_revocation(task_id: str) -> None:
    """Delete a revocation that has taken effect, so that an operator can retry the job."""
    with_storage(lambda storage: storage.clear_signal(unique_key(task_id), REVOKED))
