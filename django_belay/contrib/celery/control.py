"""Revoke tasks and answer remote control commands without a broker."""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

from celery import Celery, Task, signals, states
from celery.app.task import Context
from celery.backends.base import DisabledBackend
from celery.exceptions import TaskRevokedError
from celery.platforms import signals as process_signals
from kombu.matcher import match

from django_belay import conf
from django_belay._api import control, reach
from django_belay.bulk import BATCH
from django_belay.contract.actions import Cancel, Reschedule
from django_belay.contract.job import JSON, Job
from django_belay.contrib.celery import inspection, unique_key
from django_belay.contrib.celery.current import call_in_reach, find_job, is_from_another_tenant, with_storage
from django_belay.contrib.celery.results import ResultBackend
from django_belay.contrib.celery.routing import get_settings
from django_belay.records.reserved import SCHEMA_KEY
from django_belay.storage.base import Storage
from django_belay.utils.log import get_logger

logger = get_logger("django_belay.client")

REVOKED = "revoked"
REVOKE_COMMANDS = ("revoke", "terminate")


class ControlMixin:
    """A mixin for ``app.control``."""

    app: Celery

    def broadcast(
        self,
        command: str,
        arguments: dict[str, Any] | None = None,
        destination: Sequence[str] | None = None,
        connection: Any = None,
        reply: bool = False,
        timeout: float | None = 1.0,
        limit: int | None = None,
        callback: Callable[[Any], object] | None = None,
        **options: Any,
    ) -> Any:
        """Run a command for the workers. During a partial move, send it to Celery's workers too."""
        send = partial(super().broadcast, command, arguments, connection=connection, reply=reply)  # type: ignore[misc]
        send = partial(send, timeout=timeout, callback=callback, **options)
        is_partial, is_revoke = get_settings().is_partial, command in REVOKE_COMMANDS
        if not is_revoke and command not in inspection.COMMANDS:
            # A Celery worker that empties the broker after the switch sends "hello" when it starts.
            if command == "hello" or (is_partial and reply):
                return send(destination=destination, limit=limit)
            if not is_partial:
                raise NotImplementedError(
                    f"The Celery bridge does not support the remote control command {command!r}. "
                    "Use the admin, belay_stats or belay_queue instead."
                )
            logger.warning(
                "The remote control command %r was not delivered to belay_worker, which does not support it.",
                command,
            )
            return send(destination=destination, limit=limit)
        values = {**(arguments or {}), **options}
        revoked = self._revoke(command, values) if is_revoke else None
        replies: list[dict[str, Any]] = []
        if reply:
            workers = inspection.find_workers(destination, timeout_s=0 if is_partial else timeout or 0)
            pattern, matcher = options.get("pattern"), options.get("matcher")
            names = [name for name in workers if not pattern or match(name, pattern, matcher)]
            for name in names[: limit or None]:
                answer = partial(inspection.answer, self.app, workers[name], command, values)
                replies.append({name: revoked or call_in_reach(answer)})
                if callback is not None:
                    callback(replies[-1])
        missing = (limit or len(destination or ())) - len(replies) if limit or destination else None
        if is_partial and (is_revoke or missing is None or missing > 0):
            others = send(destination=destination, limit=missing and max(missing, 1))
            replies += others or ()
        return replies if reply else None

    def purge(self, connection: Any = None) -> int:
        """Cancel the due tasks. Purge the broker too during a partial move, or if given a connection."""
        if get_settings().is_partial or connection is not None:
            return int(super().purge(connection))  # type: ignore[misc]
        return sum(purge_tasks(self.app, queue) for queue in list(self.app.amqp.queues.consume_from))

    discard_all = purge

    def _revoke(self, command: str, values: dict[str, Any]) -> dict[str, str]:
        """Record the revocation for the worker that runs the task, which may not have been sent yet."""
        task_id, terminates = values["task_id"], values.get("terminate") or command == "terminate"
        ids = list(map(str, task_id if isinstance(task_id, list | tuple | set) else [task_id]))
        number = int(process_signals.signum(values.get("signal") or "SIGTERM")) if terminates else None
        backend = self.app.backend
        has_results = not isinstance(backend, DisabledBackend)
        tenant = reach.get_tenant()
        for one_id in ids:
            payload: dict[str, JSON] = {"signal": number}
            if tenant and (job := with_storage(partial(find_job, task_id=one_id))):
                if not reach.allows(job):
                    continue
            elif tenant and find_revocation(one_id) in (None, {**payload, SCHEMA_KEY: tenant}):
                payload[SCHEMA_KEY] = tenant  # Another tenant's task may get this ID.
            is_waiting = with_storage(partial(_revoke, task_id=one_id, payload=payload))
            if is_waiting and has_results and backend.get_state(one_id) in (states.PENDING, states.RETRY):
                backend.mark_as_revoked(one_id, reason="revoked")
        return {
            "ok": f"terminate: {', '.join(ids)}" if terminates else f"tasks {set(ids)} flagged as revoked"
        }


def _revoke(storage: Storage, *, task_id: str, payload: JSON) -> bool:
    """Mark a task as revoked, and return whether it is waiting to run."""
    now = conf.clock().now()
    storage.put_signal(unique_key(task_id), REVOKED, payload, now=now)
    job = find_job(storage, task_id)
    if job is None:
        return not get_settings().is_partial
    # Make the job due, because the worker sends task_revoked and updates the task's chord.
    return storage.control(Reschedule(ready_at=now), [job.id], now=now)[0].done


def purge_tasks(app: Celery, queue: str) -> int:
    """Cancel the due tasks of a queue, and return their number."""

    def cancel() -> int:
        ids, count = list(inspection.find_due_tasks(app, queue).values_list("pk", flat=True)), 0
        for start in range(0, len(ids), BATCH):
            results = control.run(Cancel(reason="purged"), ids[start : start + BATCH])
            count += sum(result.done and result.state == "cancelled" for result in results)
        return count

    return call_in_reach(cancel)


def report_cancellation(task: Task, job: Job) -> None:
    """Mark the task of a cancelled job as revoked, with the rest of its chain, and fail its chord."""
    request, backend = Context(inspection.read_request(task.app, job)), task.backend
    error = TaskRevokedError("cancelled")
    if task.name == "celery.chord_unlock":
        backend.mark_as_failure(request.args[1]["options"]["task_id"], error)
    # The bridge's backend reads the task's own state from its job, which an operator may retry.
    task_id = None if isinstance(backend, ResultBackend) else request.id
    is_stored = stores_errors(task, request)
    backend.mark_as_failure(
        task_id, error, request=request, store_result=is_stored, call_errbacks=False, state=states.REVOKED
    )
    signals.task_revoked.send(sender=task, request=request, terminated=False, signum=None, expired=False)


def stores_errors(task: Task, request: Context | dict[str, Any]) -> bool:
    is_ignored = task.ignore_result if request.get("ignore_result") is None else request.get("ignore_result")
    return not is_ignored or bool(task.store_errors_even_if_ignored)


def find_revocation(task_id: str) -> dict[str, Any] | None:
    signal = with_storage(lambda storage: storage.find_signal([unique_key(task_id)], REVOKED))
    return None if signal is None else dict(signal.payload)


def clear_foreign_revocation(task_id: str, job: Job) -> bool:
    """Delete a revocation that another tenant made before the task was sent, and return whether there was one."""
    if is_foreign := is_from_another_tenant(find_revocation(task_id), job):
        clear_revocation(task_id)
    return is_foreign


def clear_revocation(task_id: str) -> None:
    """Delete a revocation that has taken effect, so that an operator can retry the job."""
    with_storage(lambda storage: storage.clear_signal(unique_key(task_id), REVOKED))
