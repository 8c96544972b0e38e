"""Store and withdraw compensations, and match the calls of ``ctx.on_abort()`` with their records."""

from collections.abc import Callable, Mapping, Sequence
from itertools import count, takewhile
from typing import Any

from django_belay.contract import encryption
from django_belay.contract.job import JSON, Step
from django_belay.contract.json_value import dumps
from django_belay.engine.caller import known_steps
from django_belay.engine.contexts.compensation import Compensation
from django_belay.engine.durable.calls import legacy, path_checks
from django_belay.engine.durable.compensations import stored_arguments
from django_belay.engine.durable.durable_run import DurableRun
from django_belay.exceptions import ConfigurationError
from django_belay.inputs import InputCodec
from django_belay.inputs.zones import describe_zones
from django_belay.records.compensations import (
    BLOCK_KEY,
    COMPENSATION,
    DECLARED,
    FREEZES_KEY,
    SCHEMA_FIELD,
    BlockResult,
    get_declared_schema,
    get_ended_step,
    get_withdrawal,
    iter_versions,
)
from django_belay.records.reserved import CLEANUP
from django_belay.records.step_history import Header, read_value


def declare(
    job_run: DurableRun, step: Callable[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any]
) -> Compensation:
    """Store a call of a step, unless an earlier run has."""
    name = known_steps.require_name(step, "ctx.on_abort()")
    input, data = stored_arguments.encode(job_run.services, step, args, kwargs, path=name)
    with job_run.calls.durable(), job_run.run.engine():
        job_run.steps.blocks.record_ended(job_run.steps)
        call, declaration = _match(job_run, name, input)
        if declaration is None:
            value = {"module": step.__module__, "step": name, "input": encrypt(job_run, input, data)}
            value |= record_zones(
                job_run, InputCodec.for_function(step, skip_first=None).bind(args, kwargs, name)
            )
            declaration = _record(job_run, call, value | record_schema(job_run))
    return Compensation(job_run, declaration)


def withdraw(job_run: DurableRun, declaration: str) -> None:
    """Record a withdrawal, unless an earlier run has."""
    call = get_withdrawal(declaration)
    job_run.steps.blocks.record_ended(job_run.steps)
    if _find_version(job_run, call) is None:
        _record(job_run, call, {})


def encrypt(job_run: DurableRun, input: JSON, data: bytes) -> JSON:
    """Return what to store for a compensation's input, whose JSON is ``data``. It is encrypted if the job's is."""
    is_secret = encryption.is_encrypted(job_run.job.input)
    return encryption.encrypt(data, job_run.services.options.encryption_keys) if is_secret else input


def record_zones(job_run: DurableRun, arguments: Mapping[str, Any]) -> dict[str, JSON]:
    """Return the field of a declaration that has the time zones of its arguments, if they have any."""
    zones = describe_zones(arguments)
    return {"zones": encrypt(job_run, zones, dumps(zones))} if zones else {}


def record_schema(job_run: DurableRun) -> dict[str, JSON]:
    """Return the field of a declaration that has the caller's django-tenants schema, if there is one."""
    schema = job_run.services.hooks.get_schema()
    return {SCHEMA_FIELD: schema} if schema else {}


def is_in_schema(job_run: DurableRun, declaration: Step) -> bool:
    """Return whether a declaration was made in the caller's schema, as far as it says."""
    return get_declared_schema(declaration) in (None, job_run.services.hooks.get_schema())


def decrypt(job_run: DurableRun, stored: JSON) -> JSON:
    return encryption.decrypt_if_needed(stored, job_run.services.options.encryption_keys)


def _match(job_run: DurableRun, step: str, input: JSON) -> tuple[str, str | None]:
    """Number a call of ``ctx.on_abort()``. Return its name, and the record that it can use instead of a new one."""
    calls = job_run.calls
    while True:
        call = COMPENSATION + calls.numbering.local_name(f"{step}()")
        record = _find_version(job_run, call)
        if record is None:
            for path, old in legacy.iter_task_records(calls, COMPENSATION, f"{step}()#1"):
                if _has_input(job_run, old.name, input):
                    legacy.report_missing_task(calls, path)
            return call, _find_repeat(job_run, call, input)
        result, is_equal = _get_block_result(job_run, record), _has_input(job_run, record, input)
        if is_equal and (
            not calls.sequence.parents or is_in_schema(job_run, job_run.steps.history.steps[record])
        ):
            return call, None if result == BlockResult.MIXED else record
        if not calls.sequence.parents:  # In a step, each attempt may have done different work to undo.
            break
    if result != BlockResult.COMMITTED:  # After a rollback, a row can get another ID.
        return call, None
    # A run that cannot write records has to use one that was rolled back, whose arguments may differ.
    if _read_block_result(job_run, record) == BlockResult.COMMITTED:
        calls.diverge(f"It passed other arguments to ctx.on_abort() for {step!r}.", path_checks.CURE)
    return call, record


def _find_version(job_run: DurableRun, call: str) -> str | None:
    """Return a call's latest record that was not discarded."""
    versions = takewhile(job_run.steps.find, iter_versions(call))
    valid = [name for name in versions if _get_block_result(job_run, name) != BlockResult.DISCARDED]
    return valid[-1] if valid else None


def _find_repeat(job_run: DurableRun, call: str, input: JSON) -> str | None:
    """If a call was discarded and the job then retried its transaction, return the equal record of that try."""
    prefix, _, number = call.rpartition("#")
    later = (f"{prefix}#{other}" for other in count(int(number)))
    for other in takewhile(job_run.steps.find, later):
        record = _find_version(job_run, other)
        if record and _has_input(job_run, record, input):
            return record
    return None


def _get_block_result(job_run: DurableRun, record: str) -> BlockResult:
    """Return how a record's block ended, or ``COMMITTED`` if it is open or this run cannot write records."""
    result = _read_block_result(job_run, record)
    is_replay = job_run.calls.cleanup.is_cleanup_job or job_run.steps.is_read_only
    return BlockResult.COMMITTED if is_replay else result


def _read_block_result(job_run: DurableRun, record: str) -> BlockResult:
    """Like ``_get_block_result()``, but return the stored result even if this run cannot write records."""
    ended = job_run.steps.find(get_ended_step(record))
    return BlockResult(read_value(ended)) if ended else BlockResult.COMMITTED


def _has_input(job_run: DurableRun, record: str, input: JSON) -> bool:
    stored = read_value(job_run.steps.history.steps[record])["input"]
    return bool(decrypt(job_run, stored) == input)


def _record(job_run: DurableRun, call: str, value: dict[str, JSON]) -> str:
    """Write the next version of a declaration or withdrawal, and return its name."""
    calls, steps = job_run.calls, job_run.steps
    if job_run.run.job.kind.startswith(CLEANUP):
        calls.check_cancel()
        raise ConfigurationError("A cleanup job cannot declare or withdraw a compensation.")
    name = name_version(job_run, call)
    if steps.blocks.add(name, steps):
        value = {**value, BLOCK_KEY: steps.blocks.list_latest(steps)}
    steps.defers_cancel = True
    calls.numbering.record_started(calls.sequence)
    write(job_run, name, value, calls.sequence.parents)
    return name


def name_version(job_run: DurableRun, call: str) -> str:
    return next(version for version in iter_versions(call) if not job_run.steps.find(version))


def write(job_run: DurableRun, name: str, value: Mapping[str, JSON], parents: tuple[str, ...]) -> None:
    steps = job_run.steps
    try:
        if not steps.find(DECLARED):
            freezes = job_run.run.definition.options.freeze_on_error
            steps.record(DECLARED, None if freezes else {FREEZES_KEY: False})
    finally:  # An exceeded budget stops the job at its next record, but the work may already be done.
        steps.record(name, Header(parents=parents).wrap(value))
