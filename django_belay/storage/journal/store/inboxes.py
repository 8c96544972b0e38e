"""Find the stored messages of an address and the jobs that receive them."""

from collections.abc import Iterator
from itertools import chain

from django_belay.contract.job import JSON, Job
from django_belay.records.messages import Inbox, has_continued
from django_belay.records.reserved import Place, Trait, select

from .row import Row, row_to_job
from .transaction import Transaction
from .transitions import signal_key, write_signal


def list_records(txn: Transaction, scope: str, prefix: str = "") -> Iterator[tuple[str, dict[str, JSON]]]:
    """Yield the name and a copy of the payload of each message or receipt with this prefix, in order."""
    for key in txn.memory.state.signals.scan(signal_key(scope, prefix), signal_key(scope, f"{prefix}z")):
        if (row := txn.table_row("signals", key)) is not None:
            yield row["name"], dict(row["payload"])


def find_last_job(txn: Transaction, inbox: Inbox) -> Job | None:
    return next(_list_holders(txn, inbox), None)


def list_links(txn: Transaction, job_id: int) -> list[int]:
    """Return the IDs of a job's links in order. The key of a job that never continued is not searched."""
    if (row := txn.find(job_id)) is None:
        return []
    inbox = Inbox.of(job := row_to_job(row))
    if inbox.first_id == job_id and not has_continued(job):
        return [job_id]
    first = txn.find(inbox.first_id or job_id)
    links = {first["id"]} if first and Inbox.of(row_to_job(first)) == inbox else set()
    return sorted(links.union(link.id for link in _list_holders(txn, inbox)))


def _list_holders(txn: Transaction, inbox: Inbox) -> Iterator[Job]:
    """Yield the inbox's jobs that have its address as their key: the unfinished one, and then newest first."""
    holder = txn.indexes.open_keys.get(inbox.address)
    ids = chain([holder] if holder else [], txn.indexes.finished.list_former_holders(inbox.address))
    jobs = (row_to_job(txn.get(job_id)) for job_id in ids)
    return (job for job in jobs if inbox.first_id in (None, Inbox.of(job).first_id))


def find_recipient(txn: Transaction, record: JSON) -> Job | None:
    """Return the newest job at a message's address, if the message is for it."""
    inbox = Inbox(record["address"], record["to"])
    job = find_last_job(txn, Inbox(inbox.address))
    if job is None and (row := txn.find(inbox.job_id or 0)):
        job = row_to_job(row)
    return job if job and Inbox.of(job).may_receive(record) else None


def is_awaited(txn: Transaction, record: JSON) -> bool:
    """Return whether an unfinished job can still receive a message."""
    inbox = Inbox(record["address"], record["to"])
    row = txn.indexes.open.get(txn.indexes.open_keys.get(inbox.address) or inbox.job_id or 0)
    return row is not None and Inbox.of(row_to_job(row)).may_receive(record)


def erase_messages(txn: Transaction, row: Row) -> None:
    """Delete a finished job's replies, and its unread messages unless another job can still receive them."""
    inbox = Inbox.of(row_to_job(row))
    for scope in select(Place.SCOPE, Trait.ERASE_ROW):
        for name, record in list_records(txn, scope, inbox.prefix):
            if inbox.may_receive(record) and not is_awaited(txn, record):
                txn.drop("signals", signal_key(scope, name))
    for scope in select(Place.SCOPE, Trait.ERASE_PAYLOAD):
        for name, record in list_records(txn, scope, inbox.prefix):
            if record.get("job") == row["id"]:
                write_signal(txn, scope, name, {})
