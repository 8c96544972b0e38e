"""``manage.py belay_stats``: the queues in numbers, who works, and how the storage stands."""

from __future__ import annotations

import dataclasses
from typing import Any

from django.core.management.base import CommandParser

from django_belay import client, conf
from django_belay.db import storage_for_client
from django_belay.engine.liveness import standing_of
from django_belay.management import output
from django_belay.management.output import PrintingCommand
from django_belay.storage.base import QueueStats

COLUMNS = (
    "queue",
    "ready",
    "scheduled",
    "running",
    "awaiting",
    "held",
    "paused",
    "failed",
    "oldest_ready_at",
)


class Command(PrintingCommand):
    """Counts jobs by queue and state, lists the worker processes, and says how the storage stands."""

    help = (
        "Count jobs by queue and state, and list the worker processes that were seen lately: one that lives but "
        "claims nothing is stuck. On PostgreSQL also: what vacuum has left to do, and the oldest open transaction. "
        "On a journal: its generation, bytes and records, the last write, and how far the inspection index is behind."
    )

    def add_arguments(self, parser: CommandParser) -> None:
        parser.add_argument("--queue", help="Only this queue.")
        output.add_format(parser)

    def handle(self, *args: Any, **options: Any) -> None:
        with output.command_errors():
            queues = [queue for queue in client.stats() if options["queue"] in (None, queue.queue)]
            storage, now = storage_for_client().storage, conf.clock().now()
            nodes = [(node, standing_of(node, now=now)) for node in storage.list_nodes()]
            facts = storage.facts()
        is_journal = conf.get().journal is not None
        if options["format"] == "json":
            found = {
                "queues": queues,
                "nodes": [{**dataclasses.asdict(node), "standing": standing} for node, standing in nodes],
                "journal": facts if is_journal else None,
                "postgres": None if is_journal else facts,
            }
            self.stdout.write(output.dump(found))
        elif options["format"] == "jsonl":
            for queue in queues:
                self.stdout.write(output.dump(dataclasses.asdict(queue)))
        else:
            rows = [[_shown(queue, getattr(queue, name)) for name in COLUMNS] for queue in queues]
            if rows:
                output.write_table(self.stdout, [name.replace("_", " ") for name in COLUMNS], rows)
            else:
                self.stdout.write(
                    "no jobs that wait, run or have failed; belay_jobs list shows those that ended"
                )
            processes = "process was" if len(nodes) == 1 else "processes were"
            self.stdout.write(f"\n{len(nodes)} worker {processes} seen lately")
            for node, standing in nodes:
                self.stdout.write(
                    f"{output.printable(node.incarnation)}  {standing}  claimed {output.printable(node.claimed_at)}  "
                    f"seen {output.printable(node.beat_at)}"
                )
            if is_journal:
                self._write_journal(facts)
            else:
                self._write_table(facts)

    def _write_table(self, facts: dict[str, Any]) -> None:
        vacuumed, oldest = facts["vacuumed_s"], facts["transaction_s"]
        whose = f"{facts['transaction_application'] or 'a client'}, process {facts['transaction_pid']}"
        self.stdout.write(
            f"\nbelay_jobs: about {facts['rows']:,} rows and {facts['dead_rows']:,} dead ones\n"
            f"  last vacuum: {'none yet' if vacuumed is None else f'{vacuumed:.0f} s ago'}\n"
            f"  oldest open transaction: {'none' if oldest is None else f'{oldest:.1f} s, {output.printable(whose)}'}"
        )

    def _write_journal(self, facts: dict[str, Any]) -> None:
        last, lag = facts["last_write_s"], facts["index_lag_s"]
        self.stdout.write(
            f"\njournal {facts['store_id']}, durability {facts['durability']}\n"
            f"  generation {facts['generation']}: {_mib(facts['base_bytes'])} of base, "
            f"{facts['segments']} segments of {_mib(facts['bytes'])}, {facts['last_sequence']:,} records\n"
            f"  jobs: {facts['jobs_open']:,} open, {facts['jobs_finished']:,} finished\n"
            f"  last write: {'none yet' if last is None else f'{1000 * last:.1f} ms, fsync included'}\n"
            f"  inspection index: {'nobody writes one' if lag is None else f'{lag:.2f} s behind'}"
        )


def _shown(queue: QueueStats, value: Any) -> Any:
    """A count that stopped says that there may be more."""
    return f"{value}+" if value == queue.stopped_at and value is not None else value


def _mib(size: int) -> str:
    return f"{size / 2**20:.1f} MiB"
