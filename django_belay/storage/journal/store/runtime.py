"""Queue options, schedules and fired schedule slots, which can change at runtime (§3, §8.5)."""

from collections.abc import Sequence
from datetime import datetime
from itertools import islice
from typing import Any

from django_belay.contract.job import JSON, NewJob
from django_belay.storage.base import CronRow, Inserted, NodeRow, QueueRow

from .insert import Inserter
from .operations import Operations, atomic, locked
from .timestamps import floor_ms, to_datetime
from .transaction import Transaction

_CRON_COLUMNS = ("expression", "kind", "input", "opts", "paused", "timezone", "catch_up")
#: A row of the ``slots`` table. ``fired_at`` is the schedule's last run, and 0 means that there is none.
_NO_SLOTS = {"slot": 0, "fired_at": 0}


class RuntimeOperations(Operations):
    _nodes: dict[str, NodeRow]  # Heartbeats are not persisted.

    @atomic("put_queue")
    def put_queue(self, txn: Transaction, name: str, opts: JSON, *, now: datetime) -> None:
        """Save a queue's options without changing whether it's paused."""
        txn.put("queues", name, {**_get_queue_row(txn, name), "opts": opts, "updated_at": txn.now_ms})

    @atomic("delete_queue")
    def delete_queue(self, txn: Transaction, name: str) -> bool:
        row = txn.table_row("queues", name)
        if row is None:
            return False
        txn.drop("queues", name)
        return _is_configured(row)

    @locked
    def list_queues(self, txn: Transaction) -> list[QueueRow]:
        """Return the queues that have options or are paused, ordered by name."""
        return [
            QueueRow(
                name=name,
                opts={} if row["opts"] is None else row["opts"],
                paused=row["paused"],
                paused_nodes=tuple(row["paused_nodes"]),
                updated_at=to_datetime(row["updated_at"]),
            )
            for name, row in txn.table("queues")
            if _is_configured(row)
        ]

    @atomic("pause_queue")
    def pause_queue(self, txn: Transaction, name: str, *, node: str | None = None, now: datetime) -> None:
        before = _get_queue_row(txn, name)
        nodes = before["paused_nodes"] if node is None else sorted({*before["paused_nodes"], node})
        paused = before["paused"] or node is None
        txn.put("queues", name, {**before, "paused": paused, "paused_nodes": nodes, "updated_at": txn.now_ms})

    @atomic("resume_queue")
    def resume_queue(self, txn: Transaction, name: str, *, node: str | None = None, now: datetime) -> None:
        before = _get_queue_row(txn, name)
        nodes = [other for other in before["paused_nodes"] if other != node]
        paused = before["paused"] and node is not None
        txn.put("queues", name, {**before, "paused": paused, "paused_nodes": nodes, "updated_at": txn.now_ms})

    @atomic("put_cron")
    def put_cron(self, txn: Transaction, cron: CronRow, *, now: datetime) -> None:
        """Create or replace a schedule."""
        row = {column: getattr(cron, column) for column in _CRON_COLUMNS}
        txn.put("crons", cron.name, {**row, "updated_at": floor_ms(cron.updated_at or now)})

    @atomic("delete_cron")
    def delete_cron(self, txn: Transaction, name: str) -> bool:
        """Delete a schedule and return whether it existed."""
        return txn.discard("crons", name)

    @locked
    def list_crons(self, txn: Transaction) -> list[CronRow]:
        """Return the stored schedules, ordered by name."""
        return [_to_cron(name, row) for name, row in txn.table("crons")]

    @locked
    def find_crons(self, txn: Transaction, names: Sequence[str]) -> list[CronRow]:
        return [_to_cron(name, row) for name in names if (row := txn.table_row("crons", name))]

    @locked
    def list_cron_names(self, txn: Transaction, *, limit: int) -> list[str]:
        return list(islice(txn.memory.table("crons"), limit))

    def pause_cron(self, name: str, *, now: datetime) -> bool:
        return self._set_cron_paused(name, paused=True, now=now)

    def resume_cron(self, name: str, *, now: datetime) -> bool:
        return self._set_cron_paused(name, paused=False, now=now)

    @atomic("pause_cron")
    def _set_cron_paused(self, txn: Transaction, name: str, *, paused: bool, now: datetime) -> bool:
        """Pause or resume a stored schedule, and return whether it exists."""
        row = txn.table_row("crons", name)
        if row is None:
            return False
        txn.put("crons", name, {**row, "paused": paused, "updated_at": txn.now_ms})
        return True

    @locked
    def last_cron_slots(self, txn: Transaction, names: Sequence[str]) -> dict[str, datetime]:
        """Return the latest fired slot of each named schedule, from the ``slots`` table and from existing jobs."""
        newest = {}
        for name in names:
            recorded = (txn.table_row("slots", name) or _NO_SLOTS)["slot"]
            if slot := max(recorded, txn.indexes.find_last_slot(name)):
                newest[name] = to_datetime(slot)
        return newest

    @locked
    def list_cron_records(
        self, txn: Transaction, names: Sequence[str]
    ) -> dict[str, tuple[datetime | None, datetime | None]]:
        return {
            name: (to_datetime(row["slot"] or None), to_datetime(row["fired_at"] or None))
            for name in names
            if (row := txn.table_row("slots", name))
        }

    @atomic("record_cron_run")
    def record_cron_run(self, txn: Transaction, name: str, *, now: datetime) -> None:
        txn.put("slots", name, {**(txn.table_row("slots", name) or _NO_SLOTS), "fired_at": floor_ms(now)})

    @atomic("fire_cron")
    def fire_crons(self, txn: Transaction, jobs: Sequence[NewJob], *, now: datetime) -> list[Inserted | None]:
        inserter = Inserter(txn)
        results = [_fire(txn, inserter, job) for job in jobs]
        self.capacity.check_inserts(txn)
        return results

    def heartbeat(self, node: NodeRow) -> None:
        self._nodes[node.incarnation] = node

    def list_nodes(self) -> list[NodeRow]:
        return sorted(self._nodes.values(), key=lambda node: (node.node, node.started_at, node.incarnation))

    def prune_nodes(self, *, older_than: datetime) -> int:
        old = [name for name, node in self._nodes.items() if node.beat_at < older_than]
        for name in old:
            self._nodes.pop(name, None)
        return len(old)


def _fire(txn: Transaction, inserter: Inserter, job: NewJob) -> Inserted | None:
    """Insert a schedule's job and record its slot, or return ``None`` if the slot already fired (§8.5)."""
    assert job.cron_name is not None
    assert job.cron_slot is not None
    slot = floor_ms(job.cron_slot)
    before = txn.table_row("slots", job.cron_name) or _NO_SLOTS
    if before["slot"] >= slot:
        return None
    [inserted] = inserter.insert([job])
    is_repeat = inserted.duplicate and txn.indexes.find_slot(job.cron_name, slot) == inserted.job_id
    last_run = slot if is_repeat or not inserted.duplicate else before["fired_at"]
    txn.put("slots", job.cron_name, {"slot": slot, "fired_at": last_run})
    return None if is_repeat else inserted


def _to_cron(name: str, row: dict[str, Any]) -> CronRow:
    columns = {column: row[column] for column in _CRON_COLUMNS}
    return CronRow(name=name, **columns, updated_at=to_datetime(row["updated_at"]))


def _is_configured(row: dict[str, Any]) -> bool:
    return row["opts"] is not None or row["paused"] or bool(row["paused_nodes"])


def _get_queue_row(txn: Transaction, name: str) -> dict[str, Any]:
    row = txn.table_row("queues", name)
    return {"opts": None, "paused": False, "paused_nodes": []} if row is None else row
