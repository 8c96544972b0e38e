"""Recognize the enqueues that an earlier run of a job has made, so that they are not repeated."""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from contextlib import suppress

from django_belay.contract.encryption import Key, decrypt_if_needed, is_encrypted, keyed_digest
from django_belay.contract.job import NewJob
from django_belay.contract.json_value import json_text
from django_belay.engine.durable.attempt import Attempt
from django_belay.engine.durable.calls.side_effects import SideEffects
from django_belay.engine.durable.cleanup.interrupts import is_handling_interrupt
from django_belay.engine.options import MetaSource
from django_belay.engine.run import active_run
from django_belay.engine.telemetry import job_log_fields, worker_log
from django_belay.exceptions import BelayError, Park, Snooze


def get_effects(attempt: Attempt) -> SideEffects | None:
    """Return the attempt's side effects, or ``None`` if this call must insert its jobs regardless of them."""
    run = attempt.run
    if is_handling_interrupt() or run.definition.extension:
        return None
    if run is not active_run() and not attempt.steps.is_read_only:  # The job has forked a process.
        return None
    if isinstance(attempt.calls.stop, Park | Snooze) and not attempt.calls.is_polling:
        attempt.calls.check_stop()  # A finally block runs again when the job resumes.
    return attempt.effects if attempt.accepts_calls and not attempt.effects.is_full else None


def warn_if_replaying(attempt: Attempt, kind: str) -> None:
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


def digest(
    jobs: Sequence[NewJob], random_id: str | None, keys: Sequence[Key], sources: Sequence[MetaSource]
) -> str:
    """Identify the rows by their content. Times, uniqueness windows and trace contexts differ between runs."""
    traced = {name for source in sources if hasattr(source, "around_insert") for name in source()}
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
