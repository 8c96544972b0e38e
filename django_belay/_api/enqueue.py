"""Build job rows from arguments and options, and insert them in the caller's transaction."""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence, Sized
from contextlib import suppress
from dataclasses import replace
from datetime import datetime
from functools import partial
from typing import Any

from django.core.exceptions import ImproperlyConfigured
from django.utils.crypto import salted_hmac

from django_belay import conf
from django_belay._api import saved_models
from django_belay._api.addresses import KEY_READER
from django_belay._api.boundary import find_running_job, running, writes
from django_belay._compat.django import has_receivers
from django_belay.contract.job import NewJob
from django_belay.contract.json_size import to_bounded_jsonb
from django_belay.contract.refusals import limit_inputs, recurring
from django_belay.db import Insertion, after_insert_hooks, storage_for_client
from django_belay.deferred import JoiningDeferred, list_pending_cancellations
from django_belay.engine.caller.current import find_caller
from django_belay.engine.caller.threads import find_owner
from django_belay.engine.enqueueing.former_keys import keep_former_keys
from django_belay.engine.enqueueing.keys import Decode
from django_belay.engine.enqueueing.refusals import check_new_keys
from django_belay.engine.enqueueing.rows import RowBuilder, count_named_objects, wrap_insert
from django_belay.engine.options import BaseSettings
from django_belay.engine.run import current_run
from django_belay.exceptions import InvalidInput
from django_belay.records.debounce import is_next
from django_belay.records.reserved import CALLS_SCOPE, ENQUEUED
from django_belay.records.retention import add_enqueuer
from django_belay.records.succession import is_replacing, name_call
from django_belay.registry import JobDefinition, JobOptions, registry
from django_belay.signals import job_enqueued
from django_belay.storage.base import Inserted

#: Part of the unique keys of stored jobs, so it must not change.
_KEY_SALT = "django_belay._api.replayed_enqueues"


def make_row_builder(
    kind: str,
    options: JobOptions,
    *,
    now: datetime,
    decode: Decode | None = None,
    named_objects: int | None = 1,
) -> RowBuilder:
    """Return a row builder that applies the project's settings."""
    return RowBuilder(
        kind, options, conf.get(), conf.meta_sources(), now, decode, named_objects=named_objects
    )


def check_mapping(value: object, path: str = "input") -> Mapping[str, Any]:
    if not isinstance(value, (dict, Mapping)):
        raise recurring(
            InvalidInput(f"must be a dictionary of job arguments, got {type(value).__name__}.", path=path)
        )
    return value


def build_foreign_job(
    kind: str,
    input: Mapping[str, Any],
    options: JobOptions,
    now: datetime,
    path: str = "input",
    *,
    decode: Decode | None = dict,
    copy: bool = True,
) -> NewJob:
    """Build a row from a JSON input without validating it against a function's signature."""
    limits = conf.get()
    value, data = to_bounded_jsonb(
        dict(input), path=path, max_depth=limits.max_depth, max_bytes=limits.max_input_bytes
    )
    named_objects = count_named_objects(registry.find(kind)) if copy else None
    rows = make_row_builder(kind, options, now=now, decode=decode, named_objects=named_objects)
    return rows.make(value, data, path=path, copy=copy)


class JobBuilder:
    """Builds rows for a registered job function from Python arguments."""

    def __init__(self, definition: JobDefinition, options: JobOptions, now: datetime) -> None:
        self._definition, self._options, self._codec = definition, options, definition.codec
        self._limits = conf.get()
        self._rows = make_row_builder(
            definition.kind,
            options,
            now=now,
            decode=self._codec.decode,
            named_objects=count_named_objects(definition),
        )

    def is_current(self, definition: JobDefinition, options: JobOptions) -> bool:
        """Return whether a new builder would make the same rows, so that a later call can use this one."""
        is_same = definition is self._definition and options is self._options and conf.get() is self._limits
        return is_same and self._rows.is_constant

    def make(
        self, args: Sequence[Any], kwargs: Mapping[str, Any], path: str = "input", copy: bool = True
    ) -> NewJob:
        """Validate the arguments and return the row to insert. ``path`` prefixes error messages."""
        value, data = self._codec.encode_json(
            args, kwargs, path=path, max_depth=self._limits.max_depth, max_bytes=self._limits.max_input_bytes
        )
        if self._codec.has_datetimes:
            return self._rows.make(
                value, data, path=path, copy=copy, zones=self._codec.find_zones(args, kwargs)
            )
        return self._rows.make(value, data, path=path, copy=copy)

    def make_all(self, inputs: Iterable[Mapping[str, Any]]) -> list[NewJob]:
        """Return the rows of all the inputs, or raise. An endless iterator is refused early if that changes no row."""
        if isinstance(inputs, Sized) or self._rows.may_call_project:
            return list(self.make_many(inputs))
        from django_belay.inputs.iterators import read_ahead

        return list(self.make_many(read_ahead(limit_inputs(inputs))))

    def make_many(self, inputs: Iterable[Mapping[str, Any]]) -> Iterator[NewJob]:
        for index, kwargs in enumerate(limit_inputs(inputs)):
            path = f"inputs[{index}]"
            yield self.make((), check_mapping(kwargs, path), path)


def insert_many(
    jobs: Sequence[NewJob],
    now: datetime,
    *,
    is_random_id: bool = False,
    check: Callable[[Sequence[NewJob], BaseSettings], None] = check_new_keys,
    **options: Any,
) -> Insertion:
    """Call ``insert_rows()``, or return the results that an earlier run of the calling job got for the rows.

    With ``is_random_id``, a workflow that differs only in its ID also matches. The result then has that ID.
    ``check`` may refuse the rows, unless an earlier run has inserted them.
    """
    caller = find_running_job()
    if caller is None and (owner := find_owner()):
        return owner.call(partial(insert_many, jobs, now, is_random_id=is_random_id, check=check, **options))
    if caller is None or not jobs:
        check(jobs, conf.get())
        return insert_rows(jobs, now, **options)
    jobs = [replace(job, caller_id=caller.row.id) if job.unique_mode == "incomplete" else job for job in jobs]
    insert: Callable[..., Insertion] = partial(insert_rows, now=now, **options)
    call = caller.begin_enqueue(jobs, jobs[0].workflow_id if is_random_id else None)
    jobs = [add_enqueuer(job, caller.row.id) for job in jobs]
    if call is not None and call.is_recorded:
        return _replay_enqueue(call, insert, jobs)
    check(jobs, conf.get())
    return insert(jobs) if call is None else _make_new_enqueue(call, insert, jobs)


def _replay_enqueue(
    call: running.EnqueueCall, insert: Callable[..., Insertion], jobs: Sequence[NewJob]
) -> Insertion:
    """Return the results that an earlier run got. See ``saved_models`` for a call that follows a save."""
    debounced = [job for job in jobs if is_next(job.unique_key)]
    if debounced:  # The job may have changed its data again, so these calls are repeated.
        insert(debounced)
    elif call.follows_different_save:
        if saved_models.is_in_save():
            call.repeat_if_path_changes(partial(insert, jobs))
        else:
            call.report_if_path_changes()
    results, workflow_id = call.replay()
    return Insertion(results, workflow_id=workflow_id)


def _make_new_enqueue(
    call: running.EnqueueCall, insert: Callable[..., Insertion], jobs: Sequence[NewJob]
) -> Insertion:
    """Insert the rows of an enqueue that has no record, and remember the results once they are committed."""
    client = storage_for_client()
    in_transaction = client.session.is_in_callers_transaction()
    call.check_new(in_transaction=in_transaction)

    # A duplicate would invalidate a workflow, or the IDs that the journal reserves without an outbox.
    # A repeated replacing call isn't inserted, so it never becomes a duplicate.
    can_merge = client.storage.capabilities.transactional_enqueue or client.outbox or not in_transaction
    prefix = None
    if jobs[0].workflow_id is None and (can_merge or all(map(is_replacing, jobs))):
        prefix = call.find_key_prefix(_hide, lambda key: storage_for_client().storage.find_by_unique_key(key))
    insertion = _insert_with_keys(insert, jobs, prefix, call) if prefix else insert(jobs)

    def committed() -> None:
        results, deferred = insertion.results, insertion.deferred
        has_failed = deferred and deferred.is_done and results[0].duplicate is None
        if not has_failed:
            call.remember(results)

    if not in_transaction:
        committed()
        return insertion
    connection = client.session.connection
    if connection.in_atomic_block:
        JoiningDeferred.until_commit(committed, using=connection.alias, description="noting an enqueue")
    return insertion


def _hide(point: str) -> str:
    with suppress(ImproperlyConfigured):  # Keys are not payloads, so they must not help to guess the input.
        point = salted_hmac(_KEY_SALT, point, algorithm="sha256").hexdigest()[:32]
    return f"{ENQUEUED}{point}:"


def _insert_with_keys(
    insert: Callable[..., Insertion], jobs: Sequence[NewJob], prefix: str, call: running.EnqueueCall
) -> Insertion:
    """Give the rows keys, so that the run after a crash finds them instead of inserting them again."""
    found = {} if call.is_first_run else dict(_find_replacing_calls(jobs, prefix))
    rows = {index: _add_key(job, f"{prefix}{index}") for index, job in enumerate(jobs) if index not in found}
    insertion = insert(list(rows.values()))
    if insertion.deferred and not found:  # The results of debounced calls change at the commit.
        return insertion
    for index, one in zip(rows, insertion.results, strict=True):
        found[index] = one if jobs[index].unique_key else replace(one, duplicate=False)
    return Insertion([found[index] for index in range(len(jobs))])


def _add_key(job: NewJob, key: str) -> NewJob:
    if job.unique_key:
        return name_call(job, key) if is_replacing(job) else job
    return replace(job, unique_key=key, unique_mode="always")


def _find_replacing_calls(jobs: Sequence[NewJob], prefix: str) -> Iterator[tuple[int, Inserted]]:
    """Yield the index and the result of each replacing call that a crashed run has made. It made all or none."""
    for index in (index for index, job in enumerate(jobs) if is_replacing(job)):
        signal = storage_for_client().storage.find_signal([CALLS_SCOPE], f"{prefix}{index}")
        if signal is None:
            return
        yield index, Inserted(job_id=signal.payload, state="held")


def insert_rows(
    jobs: Sequence[NewJob],
    now: datetime,
    *,
    then: Callable[[Sequence[Inserted]], None] | None = None,
    **options: Any,
) -> Insertion:
    """Insert all rows or none, in the caller's transaction.

    Args:
        options: The other fields of ``Enqueue``.
        then: Called with the results once the rows are inserted, instead of sending ``job_enqueued``.
    """
    if not jobs:
        return Insertion([])
    client, jobs = storage_for_client(), keep_former_keys(jobs, KEY_READER)
    jobs = jobs if "history" in options else add_callers_tags(jobs)  # A fork has its original's.
    if jobs[0].unique_mode == "incomplete" or len(jobs) > 1:
        jobs = _note_cancellations(jobs, client.session.connection)

    def after_insert(inserted: Sequence[Inserted]) -> None:
        if then is None:
            send_job_enqueued(jobs, inserted)
        else:
            then(inserted)
        for hook in after_insert_hooks:
            hook()

    sources = conf.meta_sources()
    if not sources:
        return client.insert(writes.Enqueue(jobs, **options), now=now, then=after_insert)
    with wrap_insert(jobs, sources) as outgoing:
        insertion = client.insert(writes.Enqueue(outgoing.jobs, **options), now=now, then=after_insert)
        outgoing.inserted = insertion.results
    return insertion


def add_callers_tags(jobs: Sequence[NewJob]) -> Sequence[NewJob]:
    """Return rows that an erasure finds by the tags of the calling job or chunk. See ``records/tags.py``."""
    if not conf.get().tags:
        return jobs
    from django_belay.engine.enqueueing.tags import tag_enqueued  # Only a project with tags loads it.

    caller = find_caller()
    run = caller[0].run if caller else current_run.get()
    return (
        tag_enqueued(jobs, [one.job for one in getattr(run, "members", [run])], conf.get()) if run else jobs
    )


def _note_cancellations(jobs: Sequence[NewJob], connection: Any) -> Sequence[NewJob]:
    """Return rows that are no duplicates of the jobs that the caller's transaction is about to cancel."""
    job_ids = list_pending_cancellations(connection)
    if not job_ids:
        return jobs
    return [replace(job, cancelled_ids=job_ids) if job.unique_mode == "incomplete" else job for job in jobs]


def send_job_enqueued(jobs: Sequence[NewJob], inserted: Sequence[Inserted]) -> None:
    """Send ``job_enqueued`` for the newly inserted rows, once per kind and queue."""
    if not has_receivers(job_enqueued):
        return
    pairs = [(job, result.job_id) for job, result in zip(jobs, inserted, strict=True) if not result.duplicate]
    for kind, queue in Counter((job.kind, job.queue) for job, _ in pairs):
        ids = [job_id for job, job_id in pairs if (job.kind, job.queue) == (kind, queue)]
        job_enqueued.send_robust(sender=kind, job_ids=ids, queue=queue)
