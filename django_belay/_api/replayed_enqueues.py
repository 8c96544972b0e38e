"""Enqueue from a job's own code, without repeating what an earlier run of that job has enqueued."""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any, TypeAlias

from django.core.exceptions import ImproperlyConfigured
from django.utils.crypto import salted_hmac

from django_belay import conf
from django_belay._compat.django import is_test_block
from django_belay.contract.debounce import is_next
from django_belay.contract.encryption import decrypt_if_needed, is_encrypted, keyed_digest
from django_belay.contract.job import NewJob
from django_belay.contract.json_value import json_text
from django_belay.contract.step_history import ENQUEUED
from django_belay.db import Insertion, storage_for_client
from django_belay.deferred import JoiningDeferred, list_pending_writes
from django_belay.engine.context.attempt import Attempt, current_attempt
from django_belay.engine.context.interrupts import is_handling_interrupt
from django_belay.engine.context.pools import join_submitter
from django_belay.engine.context.side_effects import SideEffects
from django_belay.engine.run import active_run
from django_belay.engine.telemetry import job_log_fields, worker_log
from django_belay.exceptions import BelayError, Park, Snooze
from django_belay.storage.base import Inserted

Insert: TypeAlias = Callable[[Sequence[NewJob]], Insertion]


def insert_once(insert: Insert, jobs: Sequence[NewJob], *, is_random_id: bool) -> Insertion:
    """Insert rows, or return the results that an earlier run of the calling job got for them.

    With ``is_random_id``, a workflow that differs only in its ID also matches. The result then has that ID.
    """
    attempt = current_attempt.get() or join_submitter()
    if attempt is None or not jobs or (effects := _get_effects(attempt)) is None:
        return insert(jobs)
    workflow_id = jobs[0].workflow_id
    call, found = effects.find(_digest(jobs, workflow_id if is_random_id else None))
    if len(found) == len(jobs):
        # The job may have changed its data again, so calls of a debounced job are repeated.
        if calls := [job for job in jobs if is_next(job.unique_key)]:
            insert(calls)
        results = [Inserted(job_id=pk, state=state, duplicate=duplicate) for pk, state, duplicate, _ in found]
        return Insertion(results, workflow_id=found[0][3])

    _warn_if_replaying(attempt, jobs[0].kind)
    client, remember = storage_for_client(), effects.begin(call)
    in_transaction = client.session.is_in_callers_transaction()
    # A duplicate would invalidate a workflow, or the IDs that the journal reserves until the commit.
    is_immediate = client.storage.capabilities.transactional_enqueue or not in_transaction
    if workflow_id is None and is_immediate and (point := effects.get_restart_point()):
        insertion = _insert_with_keys(insert, jobs, f"{point}:{call}")
    else:
        insertion = insert(jobs)

    def committed() -> None:
        results, deferred = insertion.results, insertion.deferred
        if not (deferred and deferred.is_done and results[0].duplicate is None):  # The insert failed.
            remember([[one.job_id, one.state, bool(one.duplicate), workflow_id] for one in results])

    if not in_transaction:
        committed()
    elif (connection := client.session.connection).in_atomic_block:
        write = JoiningDeferred.until_commit(
            committed, using=connection.alias, description="noting an enqueue"
        )
        if is_test_block(connection, 0):
            effects.before_call.append(lambda: _emulate_commit(connection, write))
    return insertion


def _get_effects(attempt: Attempt) -> SideEffects | None:
    """Return the attempt's side effects, or ``None`` if this call must insert its jobs regardless of them."""
    run = attempt.run
    if is_handling_interrupt() or run.definition.extension:
        return None
    if run is not active_run() and not attempt.steps.is_read_only:  # The job has forked a process.
        return None
    if isinstance(attempt.calls.stop, Park | Snooze) and not attempt.calls.is_polling:
        attempt.calls.check_stop()  # A finally block runs again when the job resumes.
    return attempt.effects if attempt.accepts_calls and not attempt.effects.is_full else None


def _warn_if_replaying(attempt: Attempt, kind: str) -> None:
    effects, parents, history = attempt.effects, attempt.calls.frame.parents, attempt.steps.history
    if effects.has_warned or effects.last_snooze or (attempt.root.live_tasks and not parents):
        return
    if any(history.unused(parents[-1])) if parents else history.is_replaying():
        effects.has_warned = True
        worker_log.warning(
            "Job %s has resumed and is making an enqueue of %s that its earlier runs did not record. If the "
            "arguments change between runs, compute them in a step or enqueue the job in a step.",
            attempt.run.job.id,
            kind,
            extra=job_log_fields(attempt.run.job),
        )


def _digest(jobs: Sequence[NewJob], random_id: str | None) -> str:
    """Identify the rows by their content. Times, uniqueness windows and trace contexts differ between runs."""
    keys = conf.get().encryption_keys
    traced = {name for source in conf.meta_sources() if hasattr(source, "around_insert") for name in source()}
    rows, is_secret = [], False
    for job in jobs:
        input, key = job.input, job.unique_key or ""
        if is_encrypted(input):
            with suppress(BelayError):  # Another SDK's input may be encrypted with a key that we lack.
                input, is_secret = decrypt_if_needed(input, keys), True
        key = key.rpartition("@")[0] if job.unique_mode == "window" else key
        meta = {name: value for name, value in job.meta.items() if name not in traced} if traced else job.meta
        rows.append([job.kind, job.queue, input, meta, key, job.partition_key, job.workflow_id, job.wf_name])
    text = json_text(rows)
    data = (text.replace(json_text(random_id), "") if random_id else text).encode()
    return keyed_digest(data, keys) if is_secret else hashlib.sha256(data).hexdigest()


def _insert_with_keys(insert: Insert, jobs: Sequence[NewJob], point: str) -> Insertion:
    """Give the rows unique keys, so that the run after a crash finds them instead of inserting them again."""
    with suppress(ImproperlyConfigured):  # Keys are not payloads, so they must not help to guess the input.
        point = salted_hmac(__name__, point, algorithm="sha256").hexdigest()[:32]
    rows = [
        job if job.unique_key else replace(job, unique_key=f"{ENQUEUED}{point}:{index}", unique_mode="always")
        for index, job in enumerate(jobs)
    ]
    if (insertion := insert(rows)).deferred:  # The results of debounced calls change at the commit.
        return insertion
    results = zip(jobs, insertion.results, strict=True)
    return Insertion([one if job.unique_key else replace(one, duplicate=False) for job, one in results])


def _emulate_commit(connection: Any, write: JoiningDeferred[None]) -> None:
    """Run a write whose ``atomic()`` block has exited inside a ``TestCase``, which never commits."""
    if not write.is_done and is_test_block(connection, -1) and write in list_pending_writes(connection):
        write.run()
