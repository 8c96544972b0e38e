"""Recognize the enqueues that an earlier run of a job has made, so that they are not repeated."""

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from itertools import islice, product

from django_belay.contract.encryption import Key, decrypt_if_needed, is_encrypted
from django_belay.contract.job import JSON, NewJob
from django_belay.contract.json_value import json_text
from django_belay.contract.names import is_reserved
from django_belay.contract.uniqueness import DERIVED_PREFIX
from django_belay.engine.durable.calls import legacy
from django_belay.engine.durable.calls.identities import list_digests, list_kinds
from django_belay.engine.durable.calls.refusals import check_refused
from django_belay.engine.durable.calls.side_effects import SideEffects
from django_belay.engine.durable.durable_run import DurableRun
from django_belay.engine.durable.interrupts import is_handling_interrupt
from django_belay.engine.enqueueing.keys import PartitionedInput
from django_belay.engine.legacy.inputs import find_changed_originals
from django_belay.engine.run import active_run
from django_belay.exceptions import BelayError, Park, Snooze
from django_belay.records.debounce import is_next
from django_belay.records.reserved import IDENTITY_PREFIX, SCHEMA_KEY, SHARED_KEY
from django_belay.registry import JobOptions, Registry

#: The most combinations of aliases under which to look for a workflow or batch.
MAX_SPELLINGS = 256


def get_effects(job_run: DurableRun) -> SideEffects | None:
    """Return the run's side effects, or ``None`` if this call must insert its jobs regardless of them."""
    run = job_run.run
    if is_handling_interrupt():
        return None
    if run is not active_run() and not job_run.steps.is_read_only:  # The job has forked a process.
        return None
    if isinstance(job_run.calls.stop, Park | Snooze) and not job_run.calls.is_polling:
        job_run.calls.check_suspended()  # A finally block runs again when the job resumes.
    check_refused(job_run.calls)
    job_run.calls.check_replaced()
    return job_run.effects if job_run.accepts_calls and not job_run.effects.is_full else None


def list_identities(job_run: DurableRun, jobs: Sequence[NewJob], random_id: str | None) -> list[str]:
    """Return the identity to record for an enqueue, followed by those that an earlier run may have recorded."""
    services = job_run.services
    is_secret = any(is_encrypted(job.input) for job in jobs)
    if is_secret or services.options.partitions:
        jobs = [_restore_input(job, services.options.encryption_keys) for job in jobs]
    descriptions = _list_descriptions(job_run, jobs)
    if not job_run.run.is_first and (originals := find_changed_originals(jobs)):
        descriptions += _list_descriptions(job_run, originals)

    # A spelling has one name for each kind in the call: its current one or an alias. A first run has no records
    # to find, so it only needs the current names.
    is_first = job_run.run.is_first
    names = {kind: list_kinds(services, kind) for kind in dict.fromkeys(job.kind for job in jobs)}
    spellings = islice(product(*names.values()), 1 if is_first else MAX_SPELLINGS)
    identities = []
    for rows, spelling in product(descriptions, spellings):
        kinds = dict(zip(names, spelling, strict=True))
        text = json_text([[kinds[job.kind], *row] for job, row in zip(jobs, rows, strict=True)])
        if random_id:
            text = text.replace(json_text(random_id), "")
        identities += list_digests(services, text, is_secret=is_secret)
    return identities[:1] if is_first else identities


def _list_descriptions(job_run: DurableRun, jobs: Sequence[NewJob]) -> list[list[list[JSON]]]:
    """Describe the rows by each rule that may have recorded them, starting with the rule to record them by."""
    services = job_run.services
    sources = services.options.meta_sources
    descriptions = []
    if job_run.steps.history.version != 1:
        captured = {name for source in sources for name in source()}
        identity = services.options.identity_meta or ()
        with_schema = (SCHEMA_KEY, *identity) if SCHEMA_KEY in captured else identity
        # The record may be older than the stored schema, or than the IDENTITY_META setting.
        for names in dict.fromkeys([with_schema, identity, ()]):
            descriptions.append([_describe_row(job, services.registry, captured, names) for job in jobs])
    if not job_run.run.is_first:
        traced = legacy.list_traced_keys(sources)
        for was_shared in {False, any(SHARED_KEY in job.meta for job in jobs)}:
            describe = partial(legacy.describe_row, traced=traced, with_budgets=was_shared)
            descriptions.append([describe(job, _get_key(job)) for job in jobs])
    return descriptions


def _restore_input(job: NewJob, keys: Sequence[Key]) -> NewJob:
    """Return a row with the input as the caller passed it."""
    if isinstance(job.input, PartitionedInput):
        return replace(job, input=job.input.passed)
    with suppress(BelayError):  # Another SDK's input may be encrypted with a key that we lack.
        return replace(job, input=decrypt_if_needed(job.input, keys))
    return job


def _get_key(job: NewJob) -> str:
    """Return a row's unique key without its identity and time window."""
    key = str(job.unique_key or "")
    key = key.split(":", 2)[-1] if key.startswith(IDENTITY_PREFIX) else key
    return key.rpartition("@")[0] if job.unique_mode == "window" else key


def _describe_row(job: NewJob, registry: Registry, captured: set[str], identity: Sequence[str]) -> list[JSON]:
    """Return what the caller has passed: the arguments, and the keys and ``meta`` that ``@job`` does not set."""
    definition = registry.find(job.kind)
    options = definition.options if definition else JobOptions()
    ignored = captured | options.meta.keys()
    meta = {
        name: value
        for name, value in job.meta.items()
        if name in identity or not (name in ignored or is_reserved(name))
    }
    key = _get_key(job)
    if options.unique or is_next(key) or key.startswith(DERIVED_PREFIX):
        key = ""
    partition_key = None if options.partition_key else job.partition_key
    # The queue is not part of the identity. Recorded hashes have this constant in its place.
    return ["default", job.input, meta, key, partition_key, job.workflow_id, job.wf_name]
