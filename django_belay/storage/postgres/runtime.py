"""Runtime state: queue options, schedules, heartbeats, result waiters and server statistics (§3, §8.5)."""

from collections.abc import Sequence
from datetime import datetime

from django_belay.contract.job import JSON, NewJob
from django_belay.storage.base import CronRow, ForeignCronRow, Inserted, NodeRow, QueueRow
from django_belay.storage.postgres.grouping import MIXED_WAIT_SHARE, create_wait_budget
from django_belay.storage.postgres.insert import get_queues_to_poke, insert_rows
from django_belay.storage.postgres.lines import LineMixin
from django_belay.storage.postgres.locks import timeout_params
from django_belay.storage.postgres.rows import from_row, json_text, to_params
from django_belay.storage.postgres.session import Rows, Transaction, atomically
from django_belay.storage.postgres.succession import list_awaited_keys

_TABLE_STATS = ("rows", "dead_rows", "vacuumed_s")
_TRANSACTION_STATS = ("transaction_s", "transaction_pid", "transaction_application")
_SNAPSHOT_STATS = ("snapshot_holder", "snapshot_name", "snapshot_pid", "snapshot_age", "snapshot_database")


class RuntimeMixin(LineMixin):
    def read_clock(self) -> datetime:
        [(now,)] = self.session.run("read_clock")
        assert isinstance(now, datetime)
        return now

    def stats(self) -> dict[str, JSON]:
        """Return vacuum statistics for ``belay_jobs``, the oldest other open transaction and the oldest snapshot.

        Row counts are estimates. ``vacuumed_s`` is the time since the last vacuum, or ``None`` if none ran.
        ``snapshot_holder`` is ``session``, ``replica``, ``slot`` or ``prepared``. ``snapshot_age`` counts transactions.
        ``snapshot_database`` is the holder's database, if that is another one.

        A statistic is ``None`` if it needs one of the ``unreadable_views``. The snapshot needs every view, because
        the oldest one that the others show may only be waiting for the real holder.
        """
        names = (*_TABLE_STATS, *_TRANSACTION_STATS, *_SNAPSHOT_STATS)
        unreadable = [name for (name,) in self.session.run("find_unreadable_views")]
        statements: dict[str, tuple[str, ...]] = {} if unreadable else {"server_stats": names}
        if unreadable and "pg_stat_user_tables" not in unreadable:
            statements["_table_stats"] = _TABLE_STATS
        if unreadable and "pg_stat_activity" not in unreadable:
            statements["_oldest_transaction"] = _TRANSACTION_STATS
        stats: dict[str, JSON] = {**dict.fromkeys(names), "unreadable_views": unreadable}
        for statement, columns in statements.items():
            for row in self.session.run(statement):
                stats.update(zip(columns, row, strict=True))
        return stats

    def put_queue(self, name: str, opts: JSON, *, now: datetime) -> None:
        self.session.run("put_queue", {"name": name, "opts": json_text(opts), "now": now})

    def delete_queue(self, name: str) -> bool:
        return bool(self.session.run("delete_queue", {"name": name}))

    def list_queues(self) -> list[QueueRow]:
        return [
            QueueRow(name=name, opts=opts, paused=paused, updated_at=updated_at, paused_nodes=tuple(nodes))
            for name, opts, paused, updated_at, nodes in self.session.run("list_queues")
        ]

    def list_queue_kinds(self) -> list[tuple[str, str]]:
        """Return the distinct queue and kind pairs of the stored jobs. A very long list is truncated."""
        return [(queue, kind) for queue, kind in self.session.run("queue_kinds")]

    def pause_queue(self, name: str, *, node: str | None = None, now: datetime) -> None:
        statement = "set_queue_paused" if node is None else "pause_queue_on_node"
        self.session.run(statement, {"name": name, "node": node, "paused": True, "now": now})

    def resume_queue(self, name: str, *, node: str | None = None, now: datetime) -> None:
        statement = "set_queue_paused" if node is None else "resume_queue_on_node"
        self.session.run(statement, {"name": name, "node": node, "paused": False, "now": now})

    def put_cron(self, cron: CronRow, *, now: datetime) -> None:
        params = {**to_params(cron), "input": json_text(cron.input), "opts": json_text(cron.opts)}
        params |= {"foreign": isinstance(cron, ForeignCronRow), "now": cron.updated_at or now}
        self.session.run("put_cron", params)

    def delete_cron(self, name: str) -> bool:
        return bool(self.session.run("delete_cron", {"name": name}))

    def list_crons(self) -> list[CronRow]:
        return _to_crons(self.session.run("list_crons"))

    def find_crons(self, names: Sequence[str]) -> list[CronRow]:
        return _to_crons(self.session.run("find_crons", {"names": list(names)}))

    def list_cron_names(self, *, limit: int) -> list[str]:
        return [name for (name,) in self.session.run("list_cron_names", {"limit": limit})]

    def pause_cron(self, name: str, *, now: datetime) -> bool:
        return bool(self.session.run("set_cron_paused", {"name": name, "paused": True, "now": now}))

    def resume_cron(self, name: str, *, now: datetime) -> bool:
        return bool(self.session.run("set_cron_paused", {"name": name, "paused": False, "now": now}))

    def last_cron_slots(self, names: Sequence[str]) -> dict[str, datetime]:
        return dict(self.session.run("last_cron_slots", {"names": list(names)}))

    def list_cron_records(self, names: Sequence[str]) -> dict[str, tuple[datetime | None, datetime | None]]:
        rows = self.session.run("list_cron_records", {"names": list(names)})
        return {name: (slot, run) for name, slot, run in rows}

    def record_cron_run(self, name: str, *, now: datetime) -> None:
        self.session.run("record_cron_runs", {"runs": json_text([{"name": name, "at": now}])})

    def fire_crons(self, jobs: Sequence[NewJob], *, now: datetime) -> list[Inserted | None]:
        # If an open transaction holds a key or a slot for too long, Contended is raised.
        pokes = get_queues_to_poke(jobs, poke=self.poke, now=now)
        wait_ms = create_wait_budget(self.session)()
        if wait_ms and len(jobs) > 1:
            wait_ms = int(wait_ms * MIXED_WAIT_SHARE)

        def operation(transaction: Transaction) -> list[tuple[NewJob, Inserted]]:
            params = {"slots": _dump_slots(jobs), **timeout_params(wait_ms)}
            names = {name for (name,) in transaction.run("record_cron_slots", params)}
            due = [job for job in jobs if job.cron_name in names]
            if not due:
                return []
            inserted = insert_rows(transaction.run, due, pokes=pokes, now=now)
            holder_ids = [result.job_id for result in inserted if result.duplicate]
            holders = set(transaction.run("find_slot_jobs", {"ids": holder_ids}) if holder_ids else ())
            runs, fired = [], []
            for job, result in zip(due, inserted, strict=True):
                # Another SDK may already have fired this slot.
                is_foreign = result.duplicate and (job.cron_name, job.cron_slot, result.job_id) in holders
                if is_foreign or not result.duplicate:
                    runs.append(job)
                if not is_foreign:
                    fired.append((job, result))
            transaction.send("record_cron_runs", {"runs": _dump_slots(runs)})
            return fired

        pairs = atomically(self.session, operation, retry_lock_timeout=False)
        fired, inserted = [job for job, _ in pairs], [result for _, result in pairs]
        self._advance(list_awaited_keys(fired, inserted), now)
        merged = self.merge_calls(fired, inserted, now=now)
        results = {job.cron_name: result for job, result in zip(fired, merged, strict=True)}
        return [results.get(job.cron_name) for job in jobs]

    def heartbeat(self, node: NodeRow) -> None:
        self.session.run("heartbeat", {**to_params(node), "facts": json_text(node.facts)})

    def list_nodes(self) -> list[NodeRow]:
        return [from_row(NodeRow, row) for row in self.session.run("list_nodes")]

    def register_waiter(self, job_id: int, *, until: datetime, now: datetime) -> None:
        self.session.run("register_waiter", {"job_id": job_id, "until": until, "now": now})


def _to_crons(rows: Rows) -> list[CronRow]:
    return [from_row(ForeignCronRow if foreign else CronRow, row) for *row, foreign in rows]


def _dump_slots(jobs: Sequence[NewJob]) -> str:
    return json_text([{"name": job.cron_name, "at": job.cron_slot} for job in jobs])
