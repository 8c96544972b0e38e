"""Replace a running job with one that has the same address and an empty step history."""

from collections.abc import Mapping
from dataclasses import replace
from typing import Any, NoReturn

from django_belay.contract.encryption import is_encrypted, is_encrypted_data
from django_belay.contract.job import Job, NewJob
from django_belay.contract.key_order import has_two_orders
from django_belay.contract.names import job_scope, spawn_key_prefix, spawn_step
from django_belay.engine.durable.durable_run import DurableRun
from django_belay.engine.durable.waits.payloads import protect, unprotect
from django_belay.engine.enqueueing.former_keys import list_versions
from django_belay.engine.enqueueing.keys import CallKeys
from django_belay.engine.enqueueing.rows import RowBuilder, tag_successor
from django_belay.engine.legacy.inputs import has_older_order
from django_belay.exceptions import ConfigurationError
from django_belay.records.arguments import get_details, has_order, without_details
from django_belay.records.compensations import list_compensations
from django_belay.records.lines import digest_key
from django_belay.records.messages import Continuation, Continue, Inbox
from django_belay.records.reserved import (
    ENQUEUED,
    FIRST_KEY,
    ORDER_KEY,
    ORIGIN_KEY,
    SCHEDULE_KEY,
    SERIAL_KEY,
    SPAWN,
    STATE_SIGNAL,
)
from django_belay.records.retention import add_enqueuer, get_enqueuer_id, inherit_periods
from django_belay.records.run_rules import JSONB_KEYS
from django_belay.records.schedule import describe_schedule, inherits_schedule
from django_belay.records.step_history import find_foreign_step
from django_belay.registry import JobOptions, get_key
from django_belay.storage.base import Storage


def continue_as_new(job_run: DurableRun, arguments: Mapping[str, Any]) -> NoReturn:
    """Raise ``Continue`` with the next job, or ``ConfigurationError`` if this job cannot have one."""
    with job_run.calls.durable(), job_run.run.engine():
        job_run.calls.check_cancel()
        obstacle = _find_obstacle(job_run)
        if obstacle:
            raise ConfigurationError(f"Job {job_run.run.job.id} cannot continue as a new job {obstacle}.")
        row, watch = _build_row(job_run, arguments), job_run.services.hooks.watch_transactions
        rollbacks = [transaction.on_commit(lambda: None) for transaction in (watch() if watch else ())]

    def get_result() -> Continuation:
        if any(has_rolled_back() for has_rolled_back in rollbacks):
            raise ConfigurationError(
                "ctx.continue_as_new() rolled back an atomic() block. Call it after the block."
            )
        return Continuation(row)

    raise Continue(get_result)


def _find_obstacle(job_run: DurableRun) -> str | None:
    job, services = job_run.run.job, job_run.services
    if job.workflow_id is not None:
        return "because its workflow would treat it as finished"
    if job_run.steps.retry(lambda: _has_foreign_parent(services.storage, job)):
        return "because its parent runs on another SDK, which would treat it as finished"
    if (
        job.unique_key is not None
        and job.unique_mode != "incomplete"
        and not job.unique_key.startswith((ENQUEUED, SPAWN))
    ):
        return "because it keeps its unique key after it has finished"
    job_run.steps.blocks.record_ended(job_run.steps)
    if list_compensations(job_run.steps.history.steps.values()):
        return "until it withdraws its compensations: the undos of its steps and the calls of ctx.on_abort()"
    return None


def _has_foreign_parent(storage: Storage, job: Job) -> bool:
    prefix, key = spawn_key_prefix(job.parent_id or 0, ""), job.unique_key or ""
    name = spawn_step(key.removeprefix(prefix).rpartition(":")[0])
    step = job.parent_id and key.startswith(prefix) and storage.find_step(job.parent_id, name)
    return bool(step and find_foreign_step([step]))


def _build_row(job_run: DurableRun, arguments: Mapping[str, Any]) -> NewJob:
    """Return a row with the job's options. The ack adds what is left of the budget."""
    job, definition, services = job_run.run.job, job_run.run.definition, job_run.services
    inbox, meta = Inbox.of(job), dict(without_details(job.meta)) if isinstance(job.meta, dict) else {}
    meta.pop(ORIGIN_KEY, None)
    if not inherits_schedule(job):
        meta.pop(SCHEDULE_KEY, None)
    meta |= {FIRST_KEY: inbox.first_id, **describe_schedule(job)}
    state = job_run.steps.retry(lambda: services.storage.find_signal([job_scope(job.id)], STATE_SIGNAL))
    if state:
        meta[STATE_SIGNAL] = state.payload
    if is_encrypted_data(meta.get(STATE_SIGNAL)):  # The job may outlive the key.
        meta[STATE_SIGNAL] = protect(job_run, unprotect(job_run, meta[STATE_SIGNAL]))
    options = JobOptions(
        queue=job.queue,
        priority=job.priority,
        max_attempts=job.max_attempts,
        partition_key=job.partition_key,
        encrypted=is_encrypted(job.input) or definition.options.encrypted,
        retention=definition.options.retention,
    )
    builder = RowBuilder(
        definition.kind,
        options,
        limits=services.options,
        meta_sources=(),
        now=services.clock.now(),
        named_objects=None if has_older_order(job, definition.codec) else definition.codec.named_objects,
    )
    value, data = definition.codec.encode_json(
        (),
        definition.codec.wrap_arguments(arguments),
        path="input",
        max_depth=services.options.max_depth,
        max_bytes=services.options.max_input_bytes,
    )
    serial = definition.options.serial.key if definition.options.serial else None
    if callable(get_key(serial)) and SERIAL_KEY in meta:
        keys = CallKeys(definition.kind, services.registry, meta, services.options, encrypted=False)
        old, new = (list_versions(keys.get("serial", serial, one) or "") for one in (job.input, value))
        is_computed = meta[SERIAL_KEY] in map(digest_key, old)  # Otherwise using() has chosen the key.
        if is_computed and set(old).isdisjoint(new):
            raise ConfigurationError(
                f"Job {job.id} cannot continue as a new job with another serial key, because it would not wait "
                "for that key's turn. Use enqueue() instead."
            )
    zones = definition.codec.find_zones((), arguments)
    row = builder.make(value, data, zones=zones, unique_key=inbox.address, unique_mode="incomplete")
    meta |= inherit_periods(job.meta, row.meta)
    needs_order = not (services.storage.capabilities.jsonb_order or job_run.has_sorted_keys)
    if needs_order and has_two_orders([None if has_order(row.meta) else dict(row.input), meta]):
        meta[ORDER_KEY] = JSONB_KEYS
    row = replace(row, meta=meta | get_details(row.meta), parent_id=job.parent_id)
    row = add_enqueuer(row, get_enqueuer_id(job.meta))
    return tag_successor(row, definition, job.meta, services.options, {})
