"""Run a Celery task in a job, and map its outcome to the job's."""

from collections.abc import Sequence
from contextlib import AbstractContextManager, nullcontext
from datetime import datetime, timedelta
from typing import Any, NoReturn

from billiard.einfo import ExceptionInfo
from celery import Task, signals, states
from celery.app.task import Context
from celery.backends.base import DisabledBackend
from celery.exceptions import Reject, Retry, TimeLimitExceeded, WorkerLostError

from django_belay import conf
from django_belay._api.outcome_signals import task_listeners
from django_belay.contract.actions import Move
from django_belay.contract.job import JSON, Job
from django_belay.contract.outcome import DIFFERENCE
from django_belay.contrib.celery import _compat, recorded_sends, unique_key
from django_belay.contrib.celery.canvas import CHORD_UNLOCK
from django_belay.contrib.celery.control import (
    REVOKED,
    clear_foreign_revocation,
    clear_revocation,
    find_revocation,
    stores_errors,
)
from django_belay.contrib.celery.current import TaskRun, current_task_run, derive_task_id, with_storage
from django_belay.contrib.celery.message import Message, load_json, read_input
from django_belay.contrib.celery.monitor import Monitor, Terminated
from django_belay.contrib.celery.routing import SPARE_ATTEMPTS, get_settings
from django_belay.contrib.celery.tags import note_header
from django_belay.db import storage_for_client
from django_belay.engine.contexts.sync_context import JobContext, get_job_run
from django_belay.engine.durable.short_calls.foreign_tasks import record_restart
from django_belay.engine.endings.exits import is_successful_exit
from django_belay.engine.endings.outcomes import EXITED, set_expected, set_retry_time
from django_belay.engine.telemetry import worker_log
from django_belay.exceptions import BudgetStop, Cancel, Fail, LeaseLost, Park, Snooze
from django_belay.records.crashes import TIMEOUT, is_crash
from django_belay.records.tags import get_tags

#: The minimum delay of a task that is requeued or moved to another queue.
REQUEUE_DELAY = timedelta(seconds=1)

#: The queue and priority to give each job once its retry has been stored.
_moves: dict[tuple[int, datetime], dict[str, Any]] = {}


def get_time_limits(task: Task, job: Job) -> tuple[float | None, float | None]:
    """Return the hard and soft time limits of the call that created a job."""
    message = job.input.get("message")
    hard, soft = _get_call_limits(job, load_json(message["headers"]) if message else None)
    return hard or task.time_limit or task.app.conf.task_time_limit, soft or _get_soft_default(task)


def _get_call_limits(job: Job, headers: dict[str, Any] | None) -> Sequence[Any]:
    """Return the limits that were passed to ``apply_async()``, given the headers of the job's own message."""
    if headers is not None:
        return headers.get("timelimit") or (None, None)
    options = job.input.get("options") or {}
    return options.get("time_limit"), options.get("soft_time_limit")


def _get_soft_default(task: Task) -> Any:
    return task.soft_time_limit or task.app.conf.task_soft_time_limit


class TaskRunner:
    """Runs one attempt of a task's job.

    The job's events record when the task's code starts, and how it stops unless it succeeds. If the last of
    them is "started", the previous run crashed or was interrupted. A retry's message is stored there too,
    because a job's input cannot change.
    """

    def __init__(
        self,
        task: Task,
        context: JobContext,
        *,
        tracer: _compat.Tracer,
        hostname: str,
        monitor: Monitor | None,
    ) -> None:
        self._task = task
        self._context = context
        self._tracer = tracer
        self._hostname = hostname
        self._process_monitor = monitor
        self._run = TaskRun(context=context, task_id="")
        self._is_terminated = False
        self._soft_limit_s: float | None = None

    def run(self, message: Message | None, call: dict[str, Any]) -> JSON:
        """Run the job's message. If it has none, get one by calling ``apply_async()`` with ``call``."""
        _, self._soft_limit_s = _get_call_limits(self._context.job, message.headers if message else None)
        with current_task_run.set(self._run):
            last_event, stored_message = self._read_events()
            message = stored_message or message or self._apply_async(**read_input(call))
            if message is not None:
                self._run.task_id, self._run.retries = message.task_id, message.retries
                self._run_message(message, last_event)
            return self._run.result

    def _apply_async(self, *, args: Any, kwargs: Any, options: dict[str, Any]) -> Message | None:
        """Send the task as beat does. Return its message, unless that went to the broker or was not sent."""
        job = self._context.job
        self._run.task_id = derive_task_id(job)
        if isinstance(expires := options.get("expires"), int | float):
            options["expires"] = (job.cron_slot or job.inserted_at) + timedelta(seconds=expires)
        try:
            with recorded_sends.unrecorded():
                self._task.apply_async(args, kwargs, **{**options, "task_id": self._run.task_id})
        except Exception as error:
            set_retry_time(error, None)
            raise
        if self._run.next_message is None:
            return None
        (message, _), self._run.next_message = self._run.next_message, None
        if (eta := message.get_time("eta", self._task.app)) is not None and eta > self._now():
            self._record("scheduled", message)
            raise Snooze(eta)
        return message

    def _run_message(self, message: Message, last_event: JSON) -> None:
        task, queue, last = self._task, self._context.job.queue, last_event.get("celery")
        if last == "finished" and is_crash(self._find_error_entry(last_event)):
            self._record("finished")
            raise Fail("The task had already failed or been revoked when its process stopped.")
        try:
            request = message.to_request(
                task.app, hostname=self._hostname, queue=queue, is_redelivered=last in ("started", "requeued")
            )
        except Exception as decode_error:
            task.backend.mark_as_failure(message.task_id, decode_error)
            set_retry_time(decode_error, None)
            raise
        tags = get_tags(self._context.job.meta)
        if tags and request.get("chord"):
            with_storage(lambda storage: note_header(storage, request, tags, self._now()))
        expires = message.get_time("expires", task.app)
        is_expired = expires is not None and expires < self._now()
        if (last == "started" or is_expired) and find_revocation(message.task_id) is not None:
            self._cancel(request, "revoked")
        if last == "started":
            if DIFFERENCE in (entry := self._find_error_entry(last_event)):
                return  # The job froze after Celery had finished with the task.
            if (lost := self._find_lost_error(entry)) is not None:
                has_results = not isinstance(task.backend, DisabledBackend)
                if has_results and task.backend.get_state(message.task_id) == states.SUCCESS:
                    return  # Only the ack was lost.
                self._retry_or_fail(request, lost)
        elif is_expired:
            self._cancel(request, "expired")
        if not self._record_start():
            self._cancel(request, "revoked")
        try:
            with self._monitor(message, request):
                state, error = self._tracer(request)
        except Reject as reject:
            state, error = states.REJECTED, reject
        except Terminated:
            state, error = states.REVOKED, None
        except SystemExit as system_exit:
            if is_successful_exit(system_exit):  # Celery also reports an exit as a lost worker.
                self._retry_or_fail(request, WorkerLostError(EXITED))
            raise
        except (BudgetStop, Cancel, Fail, Park, Snooze) as stop:  # Raised by a step, a wait or an approval.
            self._record("waiting" if isinstance(stop, Park | Snooze) else "finished")
            raise
        self._finish(request, state, error)

    def _finish(self, request: dict[str, Any], state: str, error: Any) -> None:
        """Return if the job has succeeded, and otherwise raise the exception that gives its outcome."""
        if self._is_terminated and state != states.SUCCESS:
            self._cancel(request, "terminated", is_announced=True)
        if self._run.next_message is not None:
            message, options = self._run.next_message
            retry_at = message.get_time("eta", self._task.app) or self._now()
            if self._task.name == CHORD_UNLOCK and request["kwargs"].get("max_retries") is None:
                raise Snooze(retry_at)  # It is waiting for its chord, which is not an error.
            self._retry(
                message, options, retry_at, (error.exc or error) if isinstance(error, Retry) else error
            )
        if state in (states.SUCCESS, states.IGNORED):
            return
        if state == states.REJECTED and not (error.requeue and self._task.acks_late):
            self._report_failure(request, error)
        if state == states.REJECTED:
            self._record("requeued")
            raise Snooze(self._now() + REQUEUE_DELAY)
        self._record("finished")
        if state == states.RETRY:
            raise Cancel("The task raised Retry, but its retry was sent elsewhere or not at all.")
        set_expected(error, isinstance(error, self._task.throws or ()))
        raise set_retry_time(error, None)

    def _retry(self, message: Message, options: dict[str, Any], retry_at: datetime, error: Any) -> NoReturn:
        job = self._context.job
        if options["queue"] != job.queue or options["priority"] != job.priority:
            _moves[job.id, job.inserted_at] = {"queue": options["queue"], "priority": options["priority"]}
            task_listeners[job.kind] = _move_job
            retry_at = max(retry_at, self._now() + REQUEUE_DELAY)
        record_restart(get_job_run(self._context))
        self._record("retrying", message)
        if not isinstance(error, Exception) or job.attempt + SPARE_ATTEMPTS >= job.max_attempts:
            raise Snooze(retry_at)
        set_expected(error, True)
        raise set_retry_time(error, retry_at)

    def _find_error_entry(self, event: JSON) -> JSON:
        """Return the error of the attempt that recorded an event. A released job has none."""
        job = self._context.job
        return job.errors[-1] if job.errors and job.attempt > event["attempt"] else {}

    def _find_lost_error(self, entry: JSON) -> Any:
        """Return the error that an unfinished run ended with, or ``None`` if its message is delivered again."""
        task, job = self._task, self._context.job
        if entry.get("type") == TIMEOUT:
            return TimeLimitExceeded(get_time_limits(task, job)[0])
        reruns = get_settings().rerun
        if reruns is None:
            has_worker_stopped = "type" not in entry  # Otherwise only the task's own process has exited.
            is_rejected = task.reject_on_worker_lost and not self._retries_lost_runs()
            reruns = task.acks_late and (has_worker_stopped or is_rejected)
        if reruns and job.attempt < job.max_attempts:
            return None
        reason = entry["error"] if "type" in entry else "The worker stopped while the task was running."
        return WorkerLostError(reason)

    def _retries_lost_runs(self) -> bool:
        """Return whether Celery 5.7's ``retry_on_worker_lost`` applies. The ``RERUN`` setting overrides it."""
        return get_settings().rerun is None and bool(getattr(self._task, "retry_on_worker_lost", False))

    def _retry_or_fail(self, request: dict[str, Any], error: Exception) -> None:
        """Treat a run that has not finished as the main process of a Celery worker does. This always raises."""
        task, job, context = self._task, self._context.job, Context(request)
        has_retries = task.max_retries is None or self._run.retries < task.max_retries
        is_lost = isinstance(error, WorkerLostError)
        if not (is_lost and self._retries_lost_runs() and has_retries and job.attempt < job.max_attempts):
            self._report_failure(request, error)
        delay, retries = task.default_retry_delay, self._run.retries + 1
        with recorded_sends.unrecorded():
            task.signature_from_request(context, countdown=delay, retries=retries).apply_async()
        try:
            raise error
        except WorkerLostError:
            info = ExceptionInfo()
        task.request_stack.push(context)
        try:
            if stores_errors(task, request):
                task.backend.mark_as_retry(context.id, error, info.traceback, request=context)
            task.on_retry(error, context.id, context.args, context.kwargs, info)
            reason = Retry(exc=error, when=delay)
            signals.task_retry.send(sender=task, request=context, reason=reason, einfo=info)
        except Exception:  # The retry has been sent.
            worker_log.exception("Could not report the retry of task %s.", task.name)
        finally:
            task.request_stack.pop()
        self._finish(request, states.RETRY, None)  # The lost run has used an attempt, so this one uses none.

    def _report_failure(self, request: dict[str, Any], error: Exception) -> NoReturn:
        """Fail a task outside its tracer, as the main process of a Celery worker does."""
        task, task_id, args, kwargs = self._task, request["id"], request["args"], request["kwargs"]
        self._record("finished")
        try:
            raise set_retry_time(error, None)
        except Exception:
            info = ExceptionInfo()
            task.backend.mark_as_failure(
                task_id, error, request=Context(request), store_result=stores_errors(task, request)
            )
            if isinstance(error, TimeLimitExceeded):
                task.on_failure(error, task_id, args, kwargs, info)
                task.after_return(states.FAILURE, error, task_id, args, kwargs, None)
            signals.task_failure.send(
                sender=task, task_id=task_id, exception=error, args=args, kwargs=kwargs,
                traceback=error.__traceback__, einfo=info,
            )  # fmt: skip
            raise

    def _cancel(self, request: dict[str, Any], reason: str, *, is_announced: bool = False) -> NoReturn:
        if not is_announced:
            self._announce_revoked(request, reason)
        if reason != "expired":
            clear_revocation(request["id"])
        self._record("finished")
        raise Cancel(reason)

    def _announce_revoked(self, request: dict[str, Any], reason: str, signum: int | None = None) -> None:
        context = Context(request)
        self._task.backend.mark_as_revoked(
            context.id, reason, request=context, store_result=stores_errors(self._task, request)
        )
        signals.task_revoked.send(
            sender=self._task, request=context, terminated=signum is not None, signum=signum,
            expired=reason == "expired",
        )  # fmt: skip

    def _monitor(self, message: Message, request: dict[str, Any]) -> AbstractContextManager[None]:
        """Enforce the soft time limit and termination if the task has a process to itself."""
        if self._process_monitor is None:
            return nullcontext()

        def find_signal() -> int | None:
            revocation = None if self._is_terminated else find_revocation(message.task_id)
            if revocation is None or revocation["signal"] is None:
                return None
            self._is_terminated = True
            self._announce_revoked(request, "terminated", revocation["signal"])
            return int(revocation["signal"])

        soft_limit_s = self._soft_limit_s or _get_soft_default(self._task)
        run = get_job_run(self._context).run
        return self._process_monitor.watch(run, soft_limit_s=soft_limit_s, find_signal=find_signal)

    def _read_events(self) -> tuple[JSON, Message | None]:
        """Return the last event that ``_record()`` wrote, and the last message."""
        last, message, after = {}, None, 0
        while not get_job_run(self._context).run.is_first and (
            events := with_storage(lambda storage: storage.list_events(self._context.id, after=after))  # noqa: B023
        ):
            after = events[-1].seq
            for event in events:
                if isinstance(event.payload, dict) and "celery" in event.payload:
                    last, message = event.payload, event.payload.get("message", message)
        return last, Message.from_json(message)

    def _record_start(self) -> bool:
        """Record that the task starts, or return false if it has been revoked."""
        context, task_id = self._context, self._run.task_id
        if context.kind == CHORD_UNLOCK:
            return find_revocation(task_id) is None
        payload = {"celery": "started", "attempt": context.attempt}
        run = get_job_run(context).run
        run.check()
        result = with_storage(
            lambda storage: storage.mark_start(
                run.lease, payload, scope=unique_key(task_id), name=REVOKED, now=self._now()
            )
        )
        if result == "lease_lost":
            raise LeaseLost
        return result == "marked" or (clear_foreign_revocation(task_id, context.job) and self._record_start())

    def _record(self, name: str, message: Message | None = None) -> None:
        if self._context.kind == CHORD_UNLOCK and message is None:
            return  # It is always safe to run again.
        payload: dict[str, Any] = {"celery": name, "attempt": self._context.attempt}
        if message is not None:
            payload["message"] = message.to_json()
        get_job_run(self._context).run.check()
        with_storage(lambda storage: storage.append_event(self._context.id, payload, now=self._now()))

    def _now(self) -> datetime:
        return get_job_run(self._context).services.clock.now()


def _move_job(job: Job, *_: object) -> None:
    if (move := _moves.pop((job.id, job.inserted_at), None)) is not None:
        storage_for_client().storage.pinned_to([job]).control(Move(**move), [job.id], now=conf.clock().now())
