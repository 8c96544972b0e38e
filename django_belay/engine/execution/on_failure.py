"""Builds the ``on_failure`` job that is inserted with a failure."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from django_belay.contract.error_entry import named_entry
from django_belay.contract.job import JSON, NewJob
from django_belay.contract.json_value import dump_jsonb
from django_belay.contract.outcome import (
    Failed,
)
from django_belay.engine.rows import RowMaker
from django_belay.engine.services import Services
from django_belay.engine.telemetry import worker_log
from django_belay.exceptions import BelayError, Unavailable
from django_belay.storage.base import Ack, inherit_meta


def on_failure_of(services: Services, kind: str) -> str | None:
    """Return the ``on_failure`` option of a kind, or ``None`` if this process does not know of one."""
    definition = services.registry.find(kind)
    return None if definition is None else definition.options.on_failure


def follow_ups(
    services: Services, job_id: int, kind: str, meta: JSON = None, *, error: str
) -> tuple[NewJob, ...]:
    """The ``on_failure`` job of a failed one, if its kind names any that can be made."""
    if (on_failure := on_failure_of(services, kind)) is None:
        return ()
    try:
        return tuple(inherit_meta([_follow_up(services, job_id, kind, on_failure, error)], meta))
    except Exception as why:  # a callable key of that job is user code
        facts = {"belay_job_id": job_id, "belay_kind": kind}
        said = f"{type(why).__name__}: {why}"
        worker_log.error("the on_failure job of job %s cannot be made: %s", job_id, said, extra=facts)
        return ()


def _follow_up(services: Services, job_id: int, kind: str, on_failure: str, error: str) -> NewJob:
    """Build the job with a unique key, so that it is inserted only once.

    It gets as input as many of ``job_id``, ``kind`` and ``error`` as its signature takes.
    """
    definition = services.registry.get(on_failure)
    facts = {"job_id": job_id, "kind": kind, "error": error}
    parameters = definition.codec.parameters
    value: dict[str, Any] = {name: fact for name, fact in facts.items() if name in parameters}
    rows = RowMaker(
        definition.kind,
        replace(definition.options, unique=None),
        limits=services.options,
        meta_sources=(),
        now=services.clock.now(),
        decode=definition.codec.decode,
    )
    return rows.make(
        value,
        dump_jsonb(value),
        unique_key=f"$on_failure:{job_id}:{definition.kind}",
        unique_mode="incomplete",
    )


def plain_failure(services: Services, ack: Ack, error: Exception) -> Ack:
    """Return a failure ack for an outcome that the storage rejected, such as an oversized result.

    A refused failure loses what was to follow it, since that may be what is refused.
    """
    reason = named_entry(
        "the end of the job could not be stored",
        attempt=ack.lease.attempt,
        at=services.clock.now(),
        detail=f"{type(ack.outcome).__name__}: {type(error).__name__}: {error}",
    )
    following: tuple[NewJob, ...] = ()
    if type(ack.outcome) is not Failed:
        following = _follow_ups_of(services, ack.lease.job_id, error=str(reason["error"]))
    return replace(ack, outcome=Failed(error=reason), enqueue=following)


def _follow_ups_of(services: Services, job_id: int, *, error: str) -> tuple[NewJob, ...]:
    try:
        job = services.storage.get_job(job_id)
    except Unavailable:
        raise
    except BelayError:  # gone, or not to be read: its end must be written all the same
        return ()
    return follow_ups(services, job_id, job.kind, job.meta, error=error)
