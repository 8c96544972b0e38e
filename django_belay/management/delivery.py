"""Argument parsing and output shared by ``belay_signal`` and ``belay_steer``."""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import Any

from django.core.management.base import CommandError, CommandParser, OutputWrapper

from django_belay.contract.json_value import JsonError, loads
from django_belay.deferred import Deferred
from django_belay.management import output


def add_payload(parser: CommandParser) -> None:
    parser.add_argument(
        "payload",
        nargs="?",
        default="null",
        metavar="JSON",
        help="The payload as JSON. Use - to read standard input. Defaults to null.",
    )


def parse_target(text: str) -> int | str:
    """Return a numeric target as a job ID, and any other target as a scope name."""
    return int(text) if text.isascii() and text.isdigit() and len(text) <= 19 else text


def deliver(
    out: OutputWrapper,
    options: dict[str, Any],
    send: Callable[[Any], list[int] | Deferred[list[int]]],
    stored_message: str = "Signal stored. No job is currently waiting for it.",
) -> None:
    """Parse the payload argument, pass it to ``send``, and print the ids of the jobs that were woken."""
    text = sys.stdin.read() if options["payload"] == "-" else options["payload"]
    try:
        payload = loads(text.encode("utf-8", "surrogatepass"))
    except JsonError as error:
        raise CommandError(f"Invalid payload: {error}. Quote strings like this: '\"yes\"'.") from None
    result = send(payload)
    woken = [] if isinstance(result, Deferred) else result
    if options["format"] != "text":
        out.write(output.dump({"woken": woken}))
    elif woken:
        out.write(f"Signal sent. Jobs woken: {', '.join(map(str, woken))}")
    else:
        out.write(stored_message)
