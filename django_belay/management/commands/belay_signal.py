from __future__ import annotations

from typing import Any

from django.core.management.base import CommandError, CommandParser

from django_belay import client
from django_belay.contract.job import Signal
from django_belay.management import arguments, output
from django_belay.management.delivery import add_payload, deliver, parse_target
from django_belay.management.output import PrintingCommand

COLUMNS = ("name", "sent", "payload")


class Command(PrintingCommand):
    help = "Sends, lists and clears the signals of a job, a workflow or a custom scope."

    def add_arguments(self, parser: CommandParser) -> None:
        actions = parser.add_subparsers(dest="action", required=True)
        send_parser = actions.add_parser("send", help="Send a signal and wake the jobs waiting for it.")
        self._add_target(send_parser)
        send_parser.add_argument("name", type=arguments.name, help="The name of the signal.")
        add_payload(send_parser)
        list_parser = actions.add_parser("list", help="List the signals stored for a target.")
        self._add_target(list_parser)
        clear_parser = actions.add_parser("clear", help="Delete a stored signal.")
        self._add_target(clear_parser)
        clear_parser.add_argument("name", type=arguments.name, help="The name of the signal.")
        output.add_dry_run(clear_parser)
        for action in (send_parser, list_parser, clear_parser):
            output.add_format(action)

    def _add_target(self, parser: CommandParser) -> None:
        parser.add_argument("target", metavar="TARGET", help="A job ID, wf:ID for a workflow, or any scope.")

    def handle(self, *args: Any, **options: Any) -> None:
        with output.command_errors():
            getattr(self, f"_{options['action']}")(parse_target(options["target"]), options)

    def _send(self, target: int | str, options: dict[str, Any]) -> None:
        deliver(self.stdout, options, lambda payload: client.signal(target, options["name"], payload))

    def _list(self, target: int | str, options: dict[str, Any]) -> None:
        output.write_items(
            self.stdout,
            options["format"],
            "signals",
            client.signals(target),
            as_json=_as_json,
            columns=COLUMNS,
            row=lambda signal: (signal.name, signal.inserted_at, output.dump(signal.payload)),
        )

    def _clear(self, target: int | str, options: dict[str, Any]) -> None:
        name = options["name"]
        if options["dry_run"]:
            exists = name in [signal.name for signal in client.signals(target)]
        else:
            exists = bool(client.clear_signal(target, name))
        if not exists:
            raise CommandError(f"No signal {name!r} is stored for target {target}.")
        status = "would be cleared" if options["dry_run"] else "cleared"
        if options["format"] == "text":
            self.stdout.write(f"Signal {name!r} for target {output.printable(target)} {status}.")
        else:
            self.stdout.write(output.dump({"target": target, "name": name, "what": status}))


def _as_json(signal: Signal) -> dict[str, Any]:
    return {
        "scope": signal.scope,
        "name": signal.name,
        "payload": signal.payload,
        "inserted_at": signal.inserted_at,
    }
