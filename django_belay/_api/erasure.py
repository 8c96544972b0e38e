"""Erase what the project's own database has of some jobs: the journal's outbox, and old entries in the admin's log."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from django_belay._api import legacy
from django_belay.contract.names import workflow_scope
from django_belay.db import storage_for_client
from django_belay.records.messages import get_first_id
from django_belay.records.tags import TagDigests
from django_belay.storage.base.reads import read_jobs

if TYPE_CHECKING:
    from django_belay.db.outbox.table import Chain


def erase_traces(job_ids: Sequence[int]) -> None:
    """Call this with the last links of the jobs that the storage has erased."""
    legacy.erase_reasons(job_ids)
    if job_ids and (chain := _find_chain()):
        from django_belay.db.outbox.erasure import erase_jobs

        storage, links = storage_for_client().storage, []
        for job in read_jobs(storage, job_ids):
            links += [job] if get_first_id(job) == job.id else read_jobs(storage, storage.list_links(job.id))
        scopes = {workflow_scope(job.workflow_id) for job in links if job.workflow_id}
        erase_jobs(chain, links, [scope for scope in scopes if not storage.list_signals(scope)])


def erase_tagged_traces(tags: TagDigests) -> None:
    """Call this once every job with the tags has been erased."""
    if chain := _find_chain():
        from django_belay.db.outbox.erasure import erase_tagged

        erase_tagged(chain, tags)


def _find_chain() -> Chain | None:
    if not (outbox := storage_for_client().outbox):
        return None
    from django_belay.db.outbox import table  # Only the journal has one.

    chain = outbox.find_chain()
    return chain if chain and table.exists(chain.alias) else None
