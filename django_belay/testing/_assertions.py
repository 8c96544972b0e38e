"""Assertions about enqueued jobs."""

from collections.abc import Callable, Mapping
from dataclasses import MISSING, fields
from typing import Any

from django_belay import conf
from django_belay.contract.encryption import decrypt_if_needed, is_encrypted
from django_belay.contract.job import Job
from django_belay.db import storage_for_client
from django_belay.exceptions import BelayError, InvalidInput
from django_belay.handles import JobHandle
from django_belay.inputs.signatures import read_defaults, read_signature
from django_belay.records.arguments import read_arguments
from django_belay.registry import registry
from django_belay.storage.base import JobFilter

_MAX_LISTED = 10_000
_MAX_SHOWN = 20


def assert_enqueued(
    job: object,
    arguments: Mapping[str, Any] | None = None,
    /,
    *,
    count: int | None = None,
    queue: str | None = None,
    **match: Any,
) -> list[JobHandle]:
    """Assert that a matching job was enqueued, whatever its current state.

    Args:
        job: A job function, a ``django.tasks`` task, or a kind.
        arguments: Job arguments to match, for names such as ``count`` and ``queue`` that clash with these.
        count: The exact number of jobs to expect. By default, at least one is expected.
        queue: Match only jobs in this queue.
        **match: Job arguments to match. Default values are included, and ``mock.ANY`` is supported.

    Returns:
        The handles of the matching jobs, oldest first.

    Raises:
        InvalidInput: The job has no parameter with one of the given names.
    """
    matcher = _JobMatcher(job, {**(arguments or {}), **match}, queue)
    jobs = matcher.find()
    if count is None and not jobs:
        raise AssertionError(f"No enqueued job matches {matcher}. {_describe_enqueued()}")
    if count is not None and len(jobs) != count:
        noun = "job" if count == 1 else "jobs"
        raise AssertionError(
            f"Expected {count} {noun} matching {matcher}, found {len(jobs)}. {_describe_enqueued()}"
        )
    return [JobHandle.of_job(row) for row in jobs]


def assert_not_enqueued(
    job: object = None,
    arguments: Mapping[str, Any] | None = None,
    /,
    *,
    queue: str | None = None,
    **match: Any,
) -> None:
    """Assert that no matching job was enqueued. Jobs are matched as in ``assert_enqueued()``.

    Without arguments, assert that no job was enqueued at all.
    """
    matcher = _JobMatcher(job, {**(arguments or {}), **match}, queue)
    jobs = matcher.find()
    if jobs:
        criteria = f" matching {matcher}" if matcher.kinds else ""
        raise AssertionError(f"Expected no jobs{criteria}, found {len(jobs)}:{_format_jobs(jobs)}")


class _JobMatcher:
    def __init__(self, job: object, arguments: Mapping[str, Any], queue: str | None) -> None:
        self.kinds, self.arguments, self.queue = _kinds(job), arguments, queue
        if self.kinds and arguments:
            _check_names(self.kinds[0], arguments)

    def find(self) -> list[Job]:
        """Return the matching jobs, oldest first."""
        storage = storage_for_client().storage
        rows: list[Job] = []
        for kind in self.kinds or (None,):
            rows += storage.list_jobs(JobFilter(kind=kind, queue=self.queue), limit=_MAX_LISTED)
        return sorted((row for row in rows if self._matches(row)), key=lambda row: row.id)

    def _matches(self, row: Job) -> bool:
        if not self.arguments:
            return True
        arguments = _arguments(row)
        return all(name in arguments and value == arguments[name] for name, value in self.arguments.items())

    def __str__(self) -> str:
        arguments = ", ".join(f"{name}={value!r:.80}" for name, value in self.arguments.items())
        in_queue = f" in queue {self.queue!r}" if self.queue is not None else ""
        return f"{' or '.join(self.kinds) or 'any kind'}({arguments}){in_queue}"


def _kinds(job: object) -> tuple[str, ...]:
    if job is None:
        return ()
    kind = job if isinstance(job, str) else getattr(job, "kind", None) or getattr(job, "module_path", None)
    for extension in registry.extensions:
        kind = extension.get_kind(job) or kind
    if not isinstance(kind, str):
        raise TypeError(f"Expected a function decorated with @job, a task or a kind, got {job!r:.80}.")
    definition = registry.find(kind)
    return (kind,) if definition is None else (definition.kind, *definition.aliases)


def _check_names(kind: str, arguments: Mapping[str, Any]) -> None:
    """Reject unknown argument names, so that a typo cannot make ``assert_not_enqueued()`` pass."""
    definition = registry.find(kind)
    if definition is None:
        return
    task = getattr(definition.function, "task", None)
    if task is None:
        definition.codec.check_names(arguments, path="arguments")
        return
    try:
        read_signature(task.func).bind_partial(**arguments)
    except TypeError as error:
        raise InvalidInput(str(error), path="arguments") from None


def _arguments(row: Job) -> dict[str, Any]:
    """Return a job's decoded arguments by name, including default values."""
    value = decrypt_if_needed(row.input, conf.get().encryption_keys)
    definition = registry.find(row.kind)
    if definition is None:
        return value if isinstance(value, dict) else {}
    try:
        arguments = read_arguments(definition.codec, row, conf.get().encryption_keys)
    except BelayError:
        return {}  # The input does not match the signature, so the job would fail too.
    task = getattr(definition.function, "task", None)
    if task is not None:
        arguments = task.decode(value) if definition.extension else arguments
        return _task_arguments(task.func, task.takes_context, arguments)
    defaults = (
        read_defaults(definition.function)
        if definition.item_type is None
        else _item_defaults(definition.item_type)
    )
    return {**{name: defaults[name] for name in definition.codec.parameters if name in defaults}, **arguments}


def _task_arguments(
    function: Callable[..., Any], takes_context: bool, arguments: Mapping[str, Any]
) -> dict[str, Any]:
    args = arguments.get("args", ())
    try:
        bound = read_signature(function).bind(
            *((None, *args) if takes_context else args), **arguments.get("kwargs", {})
        )
    except TypeError:
        return dict(arguments.get("kwargs", {}))
    bound.apply_defaults()
    return dict(bound.arguments)


def _item_defaults(item_type: Any) -> dict[str, Any]:
    """Return the default field values of a chunk job's item dataclass."""
    values = {f.name: f.default for f in fields(item_type) if f.default is not MISSING}
    generated = {f.name: f.default_factory() for f in fields(item_type) if f.default_factory is not MISSING}
    return values | generated


def _describe_enqueued() -> str:
    rows = storage_for_client().storage.list_jobs(JobFilter(), limit=_MAX_SHOWN + 1)
    rows = sorted(rows, key=lambda row: row.id)
    return f"Enqueued jobs:{_format_jobs(rows)}" if rows else "No jobs were enqueued."


def _format_jobs(rows: list[Job]) -> str:
    lines = [
        f"\n  {row.id}: {row.kind}({_format_input(row)}) in queue {row.queue!r}, {row.state}" for row in rows
    ]
    more = "\n  …" if len(lines) > _MAX_SHOWN else ""
    return "".join(lines[:_MAX_SHOWN]) + more


def _format_input(row: Job) -> str:
    if is_encrypted(row.input):
        return "encrypted"  # Keep the plaintext out of test logs.
    if not isinstance(row.input, dict):
        return repr(row.input)[:80]
    return ", ".join(f"{name}={value!r:.80}" for name, value in row.input.items())
