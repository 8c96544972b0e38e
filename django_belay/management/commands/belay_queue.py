from __future__ import annotations

import dataclasses
from typing import Any

from django.core.management.base import CommandError, CommandParser

from django_belay import conf, queues
from django_belay._api.elixir import find_elixir_queues, get_override_warning
from django_belay.contract import queue_opts
from django_belay.db import storage_for_client
from django_belay.management import output
from django_belay.management.output import PrintingCommand
from django_belay.queues import QueueInfo

COLUMNS = (
    "queue",
    "paused",
    "concurrency",
    "global concurrency",
    "rate limit",
    "partition",
    "source",
    "problems",
)


class Command(PrintingCommand):
    help = "Lists, configures, pauses and resumes queues. Workers apply changes without a restart."

    def add_arguments(self, parser: CommandParser) -> None:
        actions = parser.add_subparsers(dest="action", required=True)
        output.add_format(actions.add_parser("list", help="List queues and their effective options."))
        put = self._add_subcommand(
            actions, "put", "Override a queue's options. Omitted options revert to the settings."
        )
        put.add_argument(
            "--limit",
            metavar="N|MIN-MAX",
            help="Concurrency per process. A range enables adaptive concurrency.",
        )
        put.add_argument("--global-limit", type=int, metavar="N", help="Concurrency across all workers.")
        put.add_argument(
            "--rate", metavar="ALLOWED/SECONDS", help="The rate limit, such as 100/60 for 100 units a minute."
        )
        put.add_argument("--resource", help="A name under which several queues share the rate limit.")
        put.add_argument("--estimate", type=int, metavar="UNITS", help="The rate limit units each job uses.")
        put.add_argument(
            "--partition", metavar="input:KEY|meta:KEY", help="Limit concurrency per value of this field."
        )
        put.add_argument("--opts", metavar="JSON", help="All options as a JSON object, instead of flags.")
        self._add_subcommand(
            actions, "delete", "Remove a queue's overrides, including any pause. Jobs are kept."
        )
        for name, text in (("pause", "Pause a queue. Running jobs continue."), ("resume", "Resume a queue.")):
            self._add_subcommand(actions, name, text).add_argument(
                "--node", metavar="NODE", help="Affect only workers with this NODE_NAME. Defaults to all."
            )

    def _add_subcommand(self, actions: Any, name: str, text: str) -> CommandParser:
        parser: CommandParser = actions.add_parser(name, help=text)
        parser.add_argument("name", metavar="QUEUE", help="The name of the queue.")
        output.add_dry_run(parser)
        output.add_format(parser)
        return parser

    def handle(self, *args: Any, **options: Any) -> None:
        with output.command_errors():
            getattr(self, f"_{options['action']}")(options)

    def _list(self, options: dict[str, Any]) -> None:
        output.write_items(
            self.stdout,
            options["format"],
            "queues",
            queues.list(),
            as_json=_as_json,
            columns=COLUMNS,
            row=_row,
        )

    def _put(self, options: dict[str, Any]) -> None:
        stored = queues.check(options["name"], _parse_options(options))
        if warning := get_override_warning(options["name"]):
            self.stderr.write(f"Warning: {warning}")
        if not options["dry_run"]:
            # queues.put() would repeat the warning in the log.
            storage_for_client().storage.put_queue(options["name"], stored, now=conf.clock().now())
        self._report(options, "set", opts=stored)

    def _delete(self, options: dict[str, Any]) -> None:
        before = queues.get(options["name"])
        if before.opts is None:
            raise CommandError(f"Queue {options['name']!r} has no overrides to delete.")
        if not options["dry_run"]:
            queues.delete(options["name"])
        self._report(options, "deleted", opts=before.opts)

    def _pause(self, options: dict[str, Any]) -> None:
        name, node = options["name"], options["node"]
        info = queues.get(name)
        if name in find_elixir_queues():
            self.stderr.write(
                f"Warning: queue {name!r} contains Elixir jobs, and Elixir nodes ignore pauses."
            )
        elif not info.in_settings and info.opts is None:
            # Probably a typo, but not an error, because a worker may serve the queue with --queue.
            self.stderr.write(f"Warning: unknown queue {name!r}. Check the spelling.")
        if not options["dry_run"]:
            queues.pause(name, node=node)
        self._report(options, "paused" if node is None else f"paused on node {node}")

    def _resume(self, options: dict[str, Any]) -> None:
        name, node = options["name"], options["node"]
        info = queues.get(name) if options["dry_run"] else queues.resume(name, node=node)
        if info.is_paused and not options["dry_run"]:
            where = 'in BELAY["QUEUES"]' if node is None else "on all nodes"
            raise CommandError(f"Queue {info.name!r} is still paused {where}.")
        if info.paused_nodes and node is None and not options["dry_run"]:
            nodes = ", ".join(info.paused_nodes)
            self.stderr.write(f"The queue is still paused on {nodes}. Use --node to resume it there.")
        self._report(options, "resumed" if node is None else f"resumed on node {node}")

    def _report(self, options: dict[str, Any], status: str, **extra: Any) -> None:
        name = options["name"]
        status = f"would be {status}" if options["dry_run"] else status
        if options["format"] != "text":
            self.stdout.write(output.dump({"queue": name, "what": status, **extra}))
        elif "opts" in extra:
            self.stdout.write(f"Overrides for queue {name!r} {status}: {output.dump(extra['opts'])}")
        else:
            self.stdout.write(f"Queue {name!r} {status}.")


def _parse_options(options: dict[str, Any]) -> dict[str, Any]:
    """Convert the command-line flags to keyword arguments for ``queues.put()``."""
    flags = {
        "limit": _parse_limit(options["limit"]),
        "global_limit": options["global_limit"],
        "rate": _parse_rate(options),
        "partition": _parse_partition(options["partition"]),
    }
    opts = {key: value for key, value in flags.items() if value is not None}
    if options["opts"] is None:
        return opts
    if opts:
        raise CommandError("Specify either --opts or individual option flags, not both.")
    return output.parse_object("--opts", options["opts"])


def _parse_int(flag: str, text: str) -> int:
    try:
        return int(text)
    except ValueError:
        raise CommandError(f"{flag} expects an integer, got {text!r}.") from None


def _parse_limit(text: str | None) -> object:
    if text is None:
        return None
    minimum, dash, maximum = text.partition("-")
    if not dash or not minimum:
        return _parse_int("--limit", text)
    return {"min": _parse_int("--limit", minimum), "max": _parse_int("--limit", maximum)}


def _parse_rate(options: dict[str, Any]) -> object:
    if options["rate"] is None:
        if options["resource"] is not None or options["estimate"] is not None:
            raise CommandError("--resource and --estimate require --rate.")
        return None
    allowed, slash, period = options["rate"].partition("/")
    if not slash or period[-1:].isalpha():
        raise CommandError(f"--rate must be ALLOWED/SECONDS, such as 100/60, got {options['rate']!r}.")
    rate = {"allowed": _parse_int("--rate", allowed), "period": _parse_int("--rate", period)}
    extra = {key: options[key] for key in ("resource", "estimate") if options[key] is not None}
    return {**rate, **extra}


def _parse_partition(text: str | None) -> object:
    if text is None:
        return None
    column, colon, key = text.partition(":")
    if not colon:
        raise CommandError(f"--partition must be input:KEY or meta:KEY, got {text!r}.")
    return [column, key]


def _as_json(info: QueueInfo) -> dict[str, Any]:
    return {**dataclasses.asdict(info), "effective": queue_opts.to_json(info.effective)}


def _row(info: QueueInfo) -> tuple[Any, ...]:
    effective = queue_opts.to_json(info.effective)
    sources = {"settings": info.in_settings, "override": info.opts is not None}
    return (
        info.name,
        "yes" if info.is_paused else ", ".join(info.paused_nodes) or "no",
        *(effective.get(key) for key in queue_opts.KEYS),
        " + ".join(name for name, applies in sources.items() if applies),
        "; ".join(info.problems) or None,
    )
