import re
from collections.abc import Callable
from typing import Any

from django.core.management.base import CommandError, CommandParser

from django_belay import client, conf
from django_belay.db import storage_for_client
from django_belay.deferred import Deferred
from django_belay.explanation.facts import JobFacts
from django_belay.inspection.waiting import wait_for_index
from django_belay.management import arguments, output
from django_belay.parsing import clean, parse_id, parse_name
from django_belay.records.reserved import DIVERGED_SCOPE
from django_belay.storage.base.missed_undos import list_missed_undos

COLUMNS = ("name", "sent", "payload")


class Command(output.PrintingCommand):
    help = "Sends, lists and clears the signals of a job, a workflow or a custom scope, and sends messages."

    def add_arguments(self, parser: CommandParser) -> None:
        actions = parser.add_subparsers(dest="action", required=True)
        send_parser = actions.add_parser("send", help="Send a signal and wake the jobs waiting for it.")
        list_parser = actions.add_parser("list", help="List the signals stored for a target.")
        clear_parser = actions.add_parser("clear", help="Delete a stored signal.")
        for action in (send_parser, list_parser, clear_parser):
            action.add_argument(
                "target", metavar="TARGET", help="A job ID, wf:ID for a workflow, or any scope."
            )
        for action in (send_parser, clear_parser):
            action.add_argument("name", help="The name of the signal.")
        add_payload(send_parser)
        output.add_dry_run(clear_parser)
        message_parser = actions.add_parser("message", help="Queue a message for ctx.receive().")
        message_parser.add_argument("target", metavar="JOB", help="A job ID or a unique key.")
        add_payload(message_parser)
        message_parser.add_argument("--key", type=arguments.name, help="An idempotency key.")
        for action in (send_parser, list_parser, clear_parser, message_parser):
            output.add_format(action)

    def run(self, options: dict[str, Any]) -> None:
        getattr(self, f"_{options['action']}")(_parse_target(options["target"]), options)

    def _send(self, target: int | str, options: dict[str, Any]) -> None:
        name = _parse_signal_name(options["name"], lambda name: _is_awaited(target, name))
        deliver(self, options, lambda payload: client.signal(target, name, payload))

    def _message(self, target: int | str, options: dict[str, Any]) -> None:
        payload = arguments.get_json("payload", options["payload"], max_bytes=conf.get().max_signal_bytes)
        duplicate = client.send(target, payload, key=options["key"]).duplicate
        self.write("The key was already used." if duplicate else "Message sent.", {"duplicate": duplicate})

    def _list(self, target: int | str, options: dict[str, Any]) -> None:
        self.write_items(
            "signals",
            client.signals(target),
            as_json=lambda signal: signal,
            columns=COLUMNS,
            row=lambda signal: (signal.name, signal.inserted_at, output.dump(signal.payload)),
        )

    def _clear(self, target: int | str, options: dict[str, Any]) -> None:
        name = _parse_signal_name(options["name"], lambda name: _is_stored(target, name))
        exists = _is_stored(target, name) if options["dry_run"] else bool(client.clear_signal(target, name))
        if not exists:
            raise CommandError(f"No signal {name!r} is stored for target {target}.")
        status = "would be cleared" if options["dry_run"] else "cleared"
        text = f"Signal {name!r} for target {output.printable(target)} {status}."
        self.write(text, {"target": target, "name": name, "what": status})


def add_payload(parser: CommandParser) -> None:
    parser.add_argument(
        "payload",
        nargs="?",
        default="null",
        metavar="JSON",
        help="The payload as JSON. Use - to read standard input. Defaults to null.",
    )


def deliver(
    command: output.PrintingCommand,
    options: dict[str, Any],
    send: Callable[[Any], list[int] | Deferred[list[int]]],
    stored_message: str = "Signal stored. No job is currently waiting for it.",
) -> None:
    """Parse the payload argument, pass it to ``send``, and print the ids of the jobs that were woken."""
    payload = arguments.get_json("payload", options["payload"], max_bytes=conf.get().max_signal_bytes)
    result = send(payload)
    woken = [] if isinstance(result, Deferred) else result
    text = f"Signal sent. Jobs woken: {', '.join(map(str, woken))}" if woken else stored_message
    command.write(text, {"woken": woken})


def _parse_signal_name(text: str, exists: Callable[[str], bool]) -> str:
    """Return the name without surrounding whitespace, unless a signal has exactly this name."""
    return text if text != clean(text) and exists(text) else arguments.parse("name", parse_name, text)


def _is_awaited(target: int | str, name: str) -> bool:
    if isinstance(target, str):
        return False
    wait_for_index()
    return name in JobFacts.of_row(client.get(target).job, with_payloads=False).awaited


def _is_stored(target: int | str, name: str) -> bool:
    if target == DIVERGED_SCOPE and list_missed_undos(storage_for_client().storage, name):
        return True
    return name in [signal.name for signal in client.signals(target)]


def _parse_target(text: str) -> int | str:
    """Return a numeric target as a job ID, and any other target as a scope name."""
    target = arguments.parse("TARGET", parse_name, text)
    if re.fullmatch(r"[0-9]{1,19}", target):
        return arguments.parse("TARGET", parse_id, target)
    if re.fullmatch(r"[0-9]+(\s*,\s*[0-9]+)+", target):
        arguments.warn_ambiguous(f"TARGET takes one job ID. Using {target!r} as the name of a scope.")
    return target
