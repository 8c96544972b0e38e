import dataclasses
from functools import partial
from typing import Any

from django.core.management.base import CommandError, CommandParser

from django_belay import conf, queues
from django_belay._api import queue_names
from django_belay._api.elixir import find_elixir_queues, get_override_warning
from django_belay.contract import queue_opts
from django_belay.contract.admission import Limits
from django_belay.db import storage_for_client
from django_belay.management import arguments, output
from django_belay.parsing import parse_queue_option, suggest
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


class Command(output.PrintingCommand):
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
        put.add_argument(
            "--global-limit",
            type=arguments.integer,
            metavar="N",
            help="Concurrency across all workers. With a partition, it applies to each key.",
        )
        put.add_argument(
            "--rate",
            metavar="UNITS/PERIOD",
            help="The rate limit, such as 100/m or 20/30s. A period without a unit is in seconds.",
        )
        put.add_argument(
            "--resource", type=arguments.name, help="A name under which several queues share the rate limit."
        )
        put.add_argument(
            "--estimate", type=arguments.integer, metavar="UNITS", help="The rate limit units each job uses."
        )
        for flag, text in (
            ("--strict", "Never exceed the rate limit in any interval of its period."),
            ("--per-key", "Give each partition a strict rate limit of its own."),
        ):
            put.add_argument(flag, action="store_const", const=True, help=text)
        put.add_argument(
            "--partition", metavar="input:KEY|meta:KEY", help="Limit concurrency per value of this field."
        )
        put.add_argument("--opts", metavar="JSON", help="All options as a JSON object, instead of flags.")
        self._add_subcommand(
            actions, "delete", "Remove a queue's overrides, including any pause. Jobs are kept."
        )
        for name, text in (("pause", "Pause a queue. Running jobs continue."), ("resume", "Resume a queue.")):
            self._add_subcommand(actions, name, text).add_argument(
                "--node",
                type=arguments.name,
                metavar="NODE",
                help="Affect only workers with this NODE_NAME. Defaults to all.",
            )

    def _add_subcommand(self, actions: Any, name: str, text: str) -> CommandParser:
        parser: CommandParser = actions.add_parser(name, help=text)
        parser.add_argument("name", metavar="QUEUE", help="The name of the queue.")
        output.add_dry_run(parser)
        output.add_format(parser)
        return parser

    def run(self, options: dict[str, Any]) -> None:
        if options["action"] != "list":
            existing = {info.name for info in queues.list()}
            options["name"] = arguments.get_one_queue("QUEUE", options["name"], existing)
        super().run(options)

    def _list(self, options: dict[str, Any]) -> None:
        self.write_items("queues", queues.list(), as_json=_as_json, columns=COLUMNS, row=_row)

    def _put(self, options: dict[str, Any]) -> None:
        stored = queues.prepare(options["name"], _parse_options(options))
        known = queue_names.get_known_names()
        if suggest(options["name"], known):  # Any other unknown name is a new queue.
            arguments.warn(self.stderr, queue_names.get_spelling_warning(options["name"], known))
        arguments.warn(self.stderr, get_override_warning(options["name"]))
        if not options["dry_run"]:
            # queues.put() would repeat the warning in the log.
            storage_for_client().storage.put_queue(options["name"], stored, now=conf.clock().now())
        self._report(options, "set", opts=queue_opts.from_stored(stored))

    def _delete(self, options: dict[str, Any]) -> None:
        before = queues.get(options["name"])
        if before.opts is None:
            hint = queue_names.get_spelling_warning(before.name)
            raise CommandError(f"Queue {before.name!r} has no overrides to delete. {hint}".rstrip())
        if not options["dry_run"]:
            queues.delete(options["name"])
        self._report(options, "deleted", opts=before.opts)

    def _pause(self, options: dict[str, Any]) -> None:
        name, node = options["name"], options["node"]
        if name in find_elixir_queues():
            arguments.warn(
                self.stderr, f"queue {name!r} contains Elixir jobs, and Elixir nodes ignore pauses."
            )
        else:
            arguments.warn(self.stderr, queue_names.get_spelling_warning(name))
        if node is not None and (nodes := {row.node for row in storage_for_client().storage.list_nodes()}):
            arguments.warn_unknown(self.stderr, f"No worker was seen on node {node!r}.", node, nodes)
        where = "" if node is None else f" on node {node}"
        if queues.has_pause(name, node=node):
            self._report_unchanged(name, f"already paused{where}")
            return
        if not options["dry_run"]:
            queues.pause(name, node=node)
        self._report(options, f"paused{where}")

    def _resume(self, options: dict[str, Any]) -> None:
        name, node = options["name"], options["node"]
        before = queues.get(name)
        if before.opts is None:
            arguments.warn(self.stderr, queue_names.get_spelling_warning(name))
        if node is not None and before.paused_nodes:
            problem = f"The queue is not paused on node {node!r}."
            arguments.warn_unknown(self.stderr, problem, node, before.paused_nodes)
        is_paused_in_settings = queues.is_paused_in_settings(name)
        had_pause = queues.has_pause(name, node=node)
        if had_pause and not options["dry_run"]:
            queues.resume(name, node=node)
        still = "would still be" if options["dry_run"] else "is still"
        if is_paused_in_settings or (before.is_paused and node is not None):
            where = 'in BELAY["QUEUES"]' if is_paused_in_settings else "on all nodes"
            raise CommandError(f"Queue {name!r} {still} paused {where}.")
        if before.paused_nodes and node is None:
            nodes = ", ".join(before.paused_nodes)
            self.stderr.write(f"The queue {still} paused on {nodes}. Use --node to resume it there.")
        where = "" if node is None else f" on node {node}"
        if had_pause:
            self._report(options, f"resumed{where}")
        else:
            self._report_unchanged(
                name, f"not paused{where or (' on all nodes' if before.paused_nodes else '')}"
            )

    def _report_unchanged(self, name: str, status: str) -> None:
        self.write(f"Queue {name!r} is {status}. Nothing was changed.", {"queue": name, "what": status})

    def _report(self, options: dict[str, Any], status: str, **extra: Any) -> None:
        name = options["name"]
        status = f"would be {status}" if options["dry_run"] else status
        text = f"Queue {name!r} {status}."
        if "opts" in extra:
            text = f"Overrides for queue {name!r} {status}: {output.dump(extra['opts'])}"
        self.write(text, {"queue": name, "what": status, **extra})


def _parse_options(options: dict[str, Any]) -> dict[str, Any]:
    """Convert the command-line flags to keyword arguments for ``queues.put()``."""
    opts = {
        key: arguments.parse(f"--{key.replace('_', '-')}", partial(parse_queue_option, key), options[key])
        for key in queue_opts.KEYS
        if options[key] is not None
    }
    keys = ("resource", "estimate", *queue_opts.RATE_FLAGS)
    if extra := {key: options[key] for key in keys if options[key] is not None}:
        if "rate" not in opts:
            raise CommandError("--strict, --per-key, --resource and --estimate require --rate.")
        opts["rate"] |= extra
    if options["opts"] is None:
        return opts
    if opts:
        raise CommandError("Specify either --opts or individual option flags, not both.")
    return {
        key: arguments.parse(f"{key} in --opts", partial(parse_queue_option, key), value)
        for key, value in arguments.get_object("--opts", options["opts"]).items()
    }


def _as_json(info: QueueInfo) -> dict[str, Any]:
    return {**dataclasses.asdict(info), "effective": _get_effective(info)}


def _get_effective(info: QueueInfo) -> dict[str, Any]:
    """Return the options that are set, including those that only the settings can give."""
    limits, defaults = info.effective.limits, Limits()
    changed = [key for key in queue_opts.SETTINGS_KEYS if getattr(limits, key) != getattr(defaults, key)]
    return queue_opts.to_json(info.effective) | {key: getattr(limits, key) for key in changed}


def _row(info: QueueInfo) -> tuple[Any, ...]:
    effective, limits = queue_opts.to_json(info.effective), info.effective.limits
    if limits.total_limit is not None:
        per_key = "" if limits.global_limit is None else f"{limits.global_limit} per key, "
        effective["global_limit"] = f"{per_key}{limits.total_limit} in total"
    if limits.fair:
        effective["partition"] = f"{output.printable(effective['partition'])}, fair"
    if limits.weight > 1:
        effective["limit"] = f"{output.printable(effective['limit'])}, weight {limits.weight}"
    sources = {"settings": info.in_settings, "override": queues.has_overrides(info)}
    return (
        info.name,
        "yes" if info.is_paused else ", ".join(info.paused_nodes) or "no",
        *(effective.get(key) for key in queue_opts.KEYS),
        " + ".join(name for name, applies in sources.items() if applies) or None,
        "; ".join(info.problems) or None,
    )
