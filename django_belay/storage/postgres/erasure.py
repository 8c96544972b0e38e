"""Erase a job's data, and the copies of its error in its ancestors."""

from collections.abc import Iterator, Sequence
from functools import partial

from django_belay.contract.job import Job
from django_belay.records.cleanup import IDLE_REASONS
from django_belay.records.copied_errors import EXCEPTIONS, OUTCOMES, SIGNALS, Data, list_changes
from django_belay.records.erasure import KEPT_META, KEPT_STEPS
from django_belay.records.kept_keys import UNCHOSEN_KEYS
from django_belay.records.reserved import Place, Trait, select
from django_belay.storage.postgres.rows import json_text
from django_belay.storage.postgres.session import Rows, Transaction


def erase(job_id: int, holder_ids: Sequence[int], transaction: Transaction) -> Rows:
    """Return the job's states before and after, of which the second is null unless it was erased."""
    rows = transaction.run("lock_lineage", {"job_id": job_id, "holder_ids": list(holder_ids)})
    links = [Job(*row) for is_link, *row in rows if is_link]
    ancestors = [Job(*row) for is_link, *row in rows if not is_link]
    deleted, emptied = select(Place.SCOPE, Trait.ERASE_ROW), select(Place.SCOPE, Trait.ERASE_PAYLOAD)
    lists = {"deleted": deleted, "emptied": emptied, "reasons": IDLE_REASONS, "kept": KEPT_META}
    lists |= {"kept_steps": KEPT_STEPS, "unchosen": UNCHOSEN_KEYS}
    states = transaction.run("erase_payload", {"job_id": job_id, **{key: list(lists[key]) for key in lists}})
    if ancestors and states and states[0][1] is not None:
        read = partial(_read_data, transaction)
        for ancestor_id, (place, key, value, _) in list_changes(links, ancestors, read):
            data, text = (value, None) if isinstance(value, bytes) else (None, json_text(value))
            params = {"job_id": ancestor_id, "place": place, "key": key, "data": data, "json": text}
            transaction.send("replace_job_data", params)
    return states


def _read_data(transaction: Transaction, job_id: int, clues: Sequence[str]) -> Iterator[Data]:
    lists = {"clues": clues, "exceptions": EXCEPTIONS, "outcomes": OUTCOMES, "signals": SIGNALS}
    params = {"job_id": job_id, **{key: list(lists[key]) for key in lists}}
    for place, key, data, payload in transaction.run("find_job_data", params):
        yield Data(place, key, payload if data is None else bytes(data), key)
