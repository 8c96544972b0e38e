"""Replay a job on the caller's connections, in transactions that are rolled back."""

from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import replace

from django.db import connections, transaction

from django_belay import conf
from django_belay._api import discovery
from django_belay._api.control import get_latest
from django_belay._api.run_signals import project_hooks
from django_belay._compat.django import count_blocks
from django_belay.contract.job import Job, Step
from django_belay.contract.state import INCOMPLETE
from django_belay.db import storage_for_client
from django_belay.db.instances import locate_instance
from django_belay.engine.durable.compensations.compensation_job import load_undos
from django_belay.engine.execution.replay import (
    add_earlier_divergences,
    find_broken_compensation,
    find_failed_attempt,
)
from django_belay.engine.execution.replay import replay as replay_job
from django_belay.engine.replay_report import Replay
from django_belay.engine.services import Services
from django_belay.records.compensations import list_compensations
from django_belay.records.erasure import check_input_not_erased
from django_belay.registry import registry


def replay(job_id: int | str) -> Replay:
    """Implement ``client.replay()``."""
    job = get_latest(job_id)
    services = build_services()
    records = services.storage.get_steps(job.id)
    result = replay_records(job, records, services)
    if job.state in INCOMPLETE and (difference := check_compensations(job, records, services)):
        result.divergences.append(difference)
        result.difference = result.difference or difference
    add_earlier_divergences(result, services.storage)
    return result


def build_services() -> Services:
    """Import the code that a worker imports, and return the services for a replay."""
    discovery.import_request_code()
    registry.load()
    return Services(
        storage=storage_for_client().storage,
        clock=conf.clock(),
        registry=registry,
        options=conf.worker_options(),
        # These two hooks would mistake the replay's own transaction for one that the job has opened.
        hooks=replace(project_hooks(), watch_transactions=None, find_block=lambda: None),
    )


def replay_records(job: Job, records: Sequence[Step], services: Services) -> Replay:
    """Like ``replay()``, for a job that has been read. Omit the divergences of its earlier runs."""
    check_input_not_erased(job.id, job.input)
    result = _replay_attempt(job, records, services, None)
    # The code may depend on the attempt, so a record of a failed one need only be reached in that attempt.
    if job.state == "ready" and records and (result.difference or not result.agrees):
        attempt = find_failed_attempt(job, records, records[-1].name)
        earlier = _replay_attempt(job, records, services, attempt[0]) if attempt else result
        if earlier.agrees and not earlier.difference:
            return earlier
    while result.unread and not result.difference:
        if (attempt := find_failed_attempt(job, records, result.unread[0])) is None:
            break
        number, history = attempt
        earlier = _replay_attempt(job, history, services, number)
        if earlier.difference or result.unread[0] in earlier.unread:
            break
        reached = {record.name for record in history}.difference(earlier.unread)
        result.unread = [name for name in result.unread if name not in reached]
    return result


def _replay_attempt(job: Job, records: Sequence[Step], services: Services, number: int | None) -> Replay:
    with _rolled_back():
        depths = {one: count_blocks(one) for one in connections.all()}

        def is_in_block() -> bool:
            return any(count_blocks(one) > depths.get(one, 0) for one in connections.all())

        hooks = replace(services.hooks, is_replay_in_block=is_in_block)
        return replay_job(job, replace(services, hooks=hooks), records, number=number)


def check_compensations(job: Job, records: Sequence[Step], services: Services) -> str | None:
    """Return the first difference that a job's cleanup would find, without calling or recording anything."""
    check_input_not_erased(job.id, job.input)
    if not list_compensations(records):
        return None
    # No row is read, because the release's migrations may not have been applied yet.
    services = replace(services, hooks=replace(services.hooks, load_instance=locate_instance))
    load_undos(services, job.kind)
    with _rolled_back():  # Decoding can run the project's validators.
        return find_broken_compensation(job, services, records)


@contextmanager
def _rolled_back() -> Iterator[None]:
    """Open a transaction on every database and roll them all back on exit."""
    with ExitStack() as stack:
        for alias in connections:
            stack.enter_context(transaction.atomic(using=alias))
            stack.callback(transaction.set_rollback, True, using=alias)
        yield
