import dataclasses
from typing import Any

from django.core.management.base import CommandError, CommandParser

from django_belay import conf
from django_belay.contract.state import format_state
from django_belay.failures import stats_with_retrying, stored_jobs
from django_belay.inspection.waiting import wait_for_index
from django_belay.management import arguments, output
from django_belay.problems.metrics import Metrics
from django_belay.problems.obstacles import describe_obstacles
from django_belay.problems.rules import examine
from django_belay.problems.snapshots import describe_snapshot, has_transaction_stats
from django_belay.problems.step_rates import RateUsage, to_units
from django_belay.queries.keys import COUNTS, BusiestKeys, find_busiest_keys
from django_belay.records.quotas import Quota

COLUMNS = (
    "queue",
    "ready",
    "scheduled",
    "retrying",
    "running",
    "awaiting",
    "held",
    "paused",
    "failed",
    "startable",
    "oldest_ready_at",
)


class Command(output.PrintingCommand):
    help = (
        "Shows current problems, job counts by queue and state, recently seen worker processes, and storage "
        "statistics. A worker process is reported as stuck if it is alive but has stopped polling for jobs. "
        "The startable jobs are the ready ones that another worker could start now. "
        "The command also says what holds the others back, and shows the busiest keys of partitioned queues, and the use of each limit in RATES. "
        "In JSON, the scheduled count includes the retrying jobs, and the frozen count is named paused."
    )

    def add_arguments(self, parser: CommandParser) -> None:
        arguments.add_list(parser, "--queue", help="Show job counts for this queue only.")
        output.add_format(parser)

    def run(self, options: dict[str, Any]) -> None:
        names = arguments.get_filter("queue", options["queue"])
        arguments.warn_unknown_queues(self.stderr, names)
        wait_for_index(0.5)
        metrics, found = examine()
        if metrics is None:
            raise CommandError(found[0].text)
        problems = [problem for problem in found if not names or problem.queue in (None, *names)]
        queues = [queue for queue in stats_with_retrying() if not names or queue["queue"] in names]
        busiest = _find_keys(metrics, {queue["queue"] for queue in queues})
        startable = {queue.name: queue.backlog.count for queue in metrics.queues}
        obstacles = {
            one.name: describe_obstacles(one, metrics.now, rates=metrics.step_rates, with_keys=True)
            for one in metrics.queues
        }
        for queue in queues:
            queue["obstacles"] = obstacles.get(queue["queue"], "")
            queue["startable"] = min(startable.get(queue["queue"], 0), queue["ready"])
            if queue["queue"] in busiest:
                queue["busiest"] = dataclasses.asdict(busiest[queue["queue"]])
        rates = [_describe_quota(usage, rate) for usage in metrics.step_rates for rate in usage.used]
        nodes, stats = [(worker.node, worker.status) for worker in metrics.workers], dict(metrics.storage)
        is_journal = conf.get().journal is not None
        if self.format == "json":
            data = {
                "problems": [problem.as_dict() for problem in problems],
                "queues": queues,
                **({"rates": rates} if rates else {}),
                "nodes": [{**dataclasses.asdict(node), "standing": status} for node, status in nodes],
                "journal": stats if is_journal else None,
                "postgres": None if is_journal else stats,
            }
            self.stdout.write(output.dump(data))
        elif self.format == "jsonl":
            for queue in queues:
                self.stdout.write(output.dump(queue))
        else:
            for problem in problems:
                self.stdout.write(f"{problem.level.capitalize()}: {problem.text}")
            self.stdout.write("" if problems else "No problems detected.\n\n")
            rows = [[_format_cell(queue, name) for name in COLUMNS] for queue in queues]
            if rows:
                labels = [format_state(name).replace("_", " ") for name in COLUMNS]
                output.write_table(self.stdout, labels, rows)
            else:
                self.stdout.write("No unfinished or failed jobs. Use 'belay_jobs list' to see all jobs.")
            for queue in queues:
                if queue["obstacles"]:
                    self.stdout.write(f"Queue {output.printable(queue['queue'])}: {queue['obstacles']}")
            self._write_keys(busiest)
            self._write_rates(rates)
            self.stdout.write(f"\nWorker processes seen recently: {len(nodes)}")
            for node, status in nodes:
                self.stdout.write(
                    f"{output.printable(node.incarnation)}  {status}  "
                    f"last poll {output.printable(node.claimed_at)}  "
                    f"last seen {output.printable(node.beat_at)}"
                )
            if is_journal:
                self._write_journal_stats(stats)
            else:
                self._write_postgres_stats(stats)

    def _write_keys(self, busiest: dict[str, BusiestKeys]) -> None:
        for queue, found in busiest.items():
            if found.keys:
                note = f" (counting stopped at {found.stopped_at:,} jobs)" if found.stopped_at else ""
                self.stdout.write(f"\nBusiest keys of queue {output.printable(queue)}{note}")
                labels = ["scheduled or retrying" if name == "scheduled" else name for name in COUNTS]
                rows = [[item.key or None, *(getattr(item, name) for name in COUNTS)] for item in found.keys]
                output.write_table(self.stdout, ["key", *labels], rows)

    def _write_rates(self, rates: list[dict[str, Any]]) -> None:
        if rates:
            note = (
                " (per key, the use is that of the busiest key)"
                if any(rate["per_key"] for rate in rates)
                else ""
            )
            self.stdout.write(f"\nRate limits of steps{note}")
            columns = [name.replace("_", " ") for name in rates[0]]
            output.write_table(self.stdout, columns, [list(rate.values()) for rate in rates])

    def _write_postgres_stats(self, stats: dict[str, Any]) -> None:
        vacuumed, oldest = stats["vacuumed_s"], stats["transaction_s"]
        holder = f"{stats['transaction_application'] or 'unnamed client'}, process {stats['transaction_pid']}"
        transaction = "none" if oldest is None else f"{oldest:.1f} s, {output.printable(holder)}"
        self.stdout.write("\nTable belay_jobs")
        if stats["rows"] is not None:
            self.stdout.write(
                f"  estimated rows: {stats['rows']:,} live, {stats['dead_rows']:,} dead\n"
                f"  last vacuum: {'never' if vacuumed is None else f'{vacuumed:.0f} s ago'}"
            )
        if has_transaction_stats(stats):
            self.stdout.write(f"  oldest open transaction: {transaction}")
        if snapshot := describe_snapshot(stats):
            self.stdout.write(f"  oldest snapshot: {snapshot}")
        if views := stats["unreadable_views"]:
            self.stdout.write(f"  views that the database role may not read: {', '.join(views)}")

    def _write_journal_stats(self, stats: dict[str, Any]) -> None:
        last, lag = stats["last_write_s"], stats["index_lag_s"]
        self.stdout.write(
            f"\nJournal {stats['store_id']}, durability {stats['durability']}\n"
            f"  generation: {stats['generation']}, base snapshot: {_mib(stats['base_bytes'])}\n"
            f"  segments: {stats['segments']} ({_mib(stats['bytes'])}), records: {stats['last_sequence']:,}\n"
            f"  jobs: {stats['jobs_open']:,} unfinished, {stats['jobs_finished']:,} finished\n"
            f"  last write: {'none yet' if last is None else f'took {1000 * last:.1f} ms, including fsync'}\n"
            f"  inspection index: {'not being updated' if lag is None else f'{lag:.2f} s behind'}"
        )


def _describe_quota(usage: RateUsage, rate: Quota) -> dict[str, Any]:
    return {
        "name": usage.name,
        "used": to_units(rate, usage.used[rate]),
        "allowed": to_units(rate, rate.allowed),
        "unit": rate.unit,
        "period": rate.period_s or rate.resets or None,
        "per_key": rate.per_key,
        "waiting": usage.waiting,
        "backlog_s": round(usage.backlog.total_seconds()),
        "paused_keys": usage.paused_keys,
        "paused_until": usage.paused_until,
    }


def _find_keys(metrics: Metrics, names: set[str]) -> dict[str, BusiestKeys]:
    partitions = {queue.name: queue.info.effective.limits.partition for queue in metrics.queues}
    return {
        name: find_busiest_keys(stored_jobs(), name, partition, metrics.now)
        for name, partition in partitions.items()
        if name in names and partition is not None
    }


def _format_cell(queue: dict[str, Any], name: str) -> Any:
    """Return a column's value, with "+" after a count that reached the counting limit."""
    value = max(queue[name] - queue["retrying"], 0) if name == "scheduled" else queue[name]
    is_limited = queue["stopped_at"] is not None and name not in ("queue", "running", "oldest_ready_at")
    return f"{value}+" if is_limited and queue[name] >= queue["stopped_at"] else value


def _mib(size: int) -> str:
    return f"{size / 2**20:.1f} MiB"
