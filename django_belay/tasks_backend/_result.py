"""Convert job rows to the ``TaskResult`` objects of ``django.tasks``."""

import sys
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import fields
from datetime import datetime
from functools import lru_cache
from typing import Any

from django_belay import conf
from django_belay._api.timezones import to_project_time
from django_belay._compat.django import set_return_value
from django_belay.contract import envelope
from django_belay.contract.job import Job, Step
from django_belay.contract.legacy import STORED_CLASS_PATHS
from django_belay.contract.state import State
from django_belay.records.arguments import read_input
from django_belay.records.encrypted_data import read_result
from django_belay.records.encrypted_errors import decrypt_errors
from django_belay.records.reserved import ATTEMPT_STEP
from django_belay.tasks_backend._compat import AnyResult, AnyTask, TaskError, TaskResult, TaskResultStatus

#: The ``meta`` key that holds the ``TASKS`` alias through which a task was enqueued.
META_BACKEND = "task_backend"

UNKNOWN_WORKER = "unknown"
#: Limits the length of ``worker_ids``, because a row's attempt number can be in the billions.
MAX_WORKER_IDS = 10_000

_STATUS: Mapping[State, TaskResultStatus] = {
    "running": TaskResultStatus.RUNNING,
    "succeeded": TaskResultStatus.SUCCESSFUL,
    "failed": TaskResultStatus.FAILED,
    "cancelled": TaskResultStatus.FAILED,
}

_IMPORT_PATHS = {stored: path for path, stored in STORED_CLASS_PATHS.items()}


class _StoredTaskError(TaskError):
    """A ``TaskError`` that never imports a module, because its class path comes from an untrusted row."""

    __slots__ = ("_belay_bases",)

    @property
    def exception_class(self) -> type[BaseException]:
        # A copy has only the fields.
        path, bases = self.exception_class_path, getattr(self, "_belay_bases", ())
        found: list[Any] = [cls for name in bases if (cls := _find_exception(name))]
        return _find_exception(path) or _build_stand_in(path, *found)


def _find_exception(path: str) -> type[BaseException] | None:
    """Return the exception class with this path, if its module has been imported."""
    module, _, name = _IMPORT_PATHS.get(path, path).rpartition(".")
    cls = getattr(sys.modules.get(module or "builtins"), "__dict__", {}).get(name)
    return cls if isinstance(cls, type) and issubclass(cls, BaseException) else None


@lru_cache
def _build_stand_in(path: str, *bases: type[BaseException]) -> type[BaseException]:
    module, _, name = path.rpartition(".")
    try:
        return type(name, bases or (Exception,), {"__module__": module})
    except TypeError:  # The bases cannot be combined.
        return type(name, (Exception,), {"__module__": module})


def flip_priority(priority: int) -> int:
    """Convert between task priorities (higher runs first) and job priorities (lower runs first)."""
    return -priority


def to_task_status(state: State) -> TaskResultStatus:
    """Return the task status for a job state. Waiting states and other SDKs' unknown ones count as ready."""
    return _STATUS.get(state, TaskResultStatus.READY)


def build_task_result(job: Job, task: AnyTask, *, steps: Sequence[Step] = ()) -> AnyResult:
    """Build the ``TaskResult`` for a job. The recorded ``steps`` identify the worker of each attempt."""
    attempts = {step.name: step for step in steps if step.name.startswith(ATTEMPT_STEP)}
    args, kwargs = get_task_arguments(job)
    task = _as_enqueued(task, job)
    result: AnyResult = TaskResult(
        task=task,
        id=str(job.id),
        status=to_task_status(job.state),
        enqueued_at=to_project_time(job.inserted_at),
        started_at=_project_time(job.started_at),
        finished_at=_project_time(job.finished_at),
        last_attempted_at=_project_time(_last_attempt(job, attempts)),
        args=args,
        kwargs=kwargs,
        backend=task.backend,
        errors=list(_read_errors(decrypt_errors(job.errors, conf.get().encryption_keys))),
        worker_ids=_worker_ids(job, attempts),
    )
    if job.state == "succeeded":
        set_return_value(result, read_result(job.result, conf.get().encryption_keys))
    return result


def update_result(result: AnyResult, **changes: Any) -> None:
    """Set fields on a frozen ``TaskResult``, as Django's own backends do."""
    for name, value in changes.items():
        object.__setattr__(result, name, value)


def get_task_arguments(job: Job) -> tuple[list[Any], dict[str, Any]]:
    """Return the task's ``args`` and ``kwargs``, which are empty if the input has a different format."""
    value = read_input(job, conf.get().encryption_keys)
    if not isinstance(value, dict):
        return [], {}
    args, kwargs = value.get("args", []), value.get("kwargs", {})
    return args if isinstance(args, list) else [], kwargs if isinstance(kwargs, dict) else {}


def worker_id(leased_by: str) -> str:
    """Return the worker process's ID by removing the claim round from ``leased_by``."""
    return leased_by.rpartition(":")[0] or leased_by


def build_task_error(path: str, text: str, bases: object = None) -> TaskError:
    """Return a ``TaskError``. A class path without a module refers to a builtin."""
    error = _StoredTaskError(exception_class_path=path if "." in path else f"builtins.{path}", traceback=text)
    object.__setattr__(error, "_belay_bases", list(map(str, bases)) if isinstance(bases, list) else ())
    return error


def build_belay_error(name: str, text: str) -> TaskError:
    """Return a ``TaskError`` for the class ``name`` in ``django_belay.exceptions``."""
    return build_task_error(f"django_belay.exceptions.{name}", text)


def _as_enqueued(task: AnyTask, job: Job) -> AnyTask:
    """Return a copy of the task with the job's queue, priority, start time and backend.

    Validation is skipped, because an operator may have moved the job to a queue that tasks cannot use.
    """
    alias = job.meta.get(META_BACKEND) if isinstance(job.meta, dict) else None
    changes = {
        "queue_name": job.queue,
        "priority": flip_priority(job.priority),
        "run_after": _project_time(_run_after(job)),
        "backend": alias if alias and isinstance(alias, str) else task.backend,
    }
    copied = object.__new__(type(task))
    for field in fields(task):
        object.__setattr__(copied, field.name, changes.get(field.name, getattr(task, field.name)))
    return copied


def _project_time(timestamp: datetime | None) -> datetime | None:
    return None if timestamp is None else to_project_time(timestamp)


def _run_after(job: Job) -> datetime | None:
    """Return the task's original ``run_after``, or ``None`` once a retry or snooze may have replaced it."""
    is_scheduled = job.ready_at is not None and job.ready_at > job.inserted_at
    return job.ready_at if is_scheduled and job.started_at is None else None


def _last_attempt(job: Job, attempts: Mapping[str, Step]) -> datetime | None:
    step = attempts.get(f"{ATTEMPT_STEP}{job.attempt}")
    return job.started_at if step is None or step.inserted_at is None else step.inserted_at


def _worker_ids(job: Job, attempts: Mapping[str, Step]) -> list[str]:
    """Return one worker ID per attempt, because Django derives the attempt count from this list."""
    numbers = range(max(1, job.attempt - MAX_WORKER_IDS + 1), job.attempt + 1)
    ids = [_worker(attempts.get(f"{ATTEMPT_STEP}{number}")) for number in numbers]
    if ids and job.leased_by is not None:
        ids[-1] = worker_id(job.leased_by)
    return ids


def _worker(step: Step | None) -> str:
    value = None if step is None else envelope.decode_or_opaque(step.value)
    worker = value.get("worker") if isinstance(value, dict) else None
    return worker if isinstance(worker, str) else UNKNOWN_WORKER


def _read_errors(entries: Any) -> Iterable[TaskError]:
    for entry in entries if isinstance(entries, list) else ():
        if not isinstance(entry, dict):
            continue
        text = str(entry.get("error", entry.get("reason", "")))
        detail = f"{text}: {entry['detail']}" if "detail" in entry else text
        if "type" in entry:
            yield build_task_error(str(entry["type"]), str(entry.get("traceback", text)), entry.get("bases"))
        elif "reason" in entry:
            yield build_belay_error("JobCancelled", text)
        elif text == "lease_expired":
            yield build_belay_error(
                "LeaseLost", "The job's lease expired before its worker finished the attempt."
            )
        elif text == "budget_exceeded":
            yield build_belay_error("BudgetExceeded", detail)
        elif text:
            yield build_belay_error("JobFailed", detail)
