"""Argument parsing and output shared by ``belay_signal`` and ``belay_steer``."""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Any

from django.core.management.base import CommandParser, OutputWrapper

from django_belay import conf
from django_belay.contract.parsing import parse_id, parse_name
from django_belay.deferred import Deferred
from django_belay.management import arguments, output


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
    target = arguments.parse("TARGET", parse_name, text)
    if re.fullmatch(r"[0-9]{1,19}", target):
        return arguments.parse("TARGET", parse_id, target)
    if re.fullmatch(r"[0-9]+(\s*,\s*[0-9]+)+", target):
        arguments.warn_ambiguous(f"TARGET takes one job ID. Using {target!r} as the name of a scope.")
    return target


def deliver(
    out: OutputWrapper,
    options: dict[str, Any],
    send: Callable[[Any], list[int] | Deferred[list[int]]],
    stored_message: str = "Signal stored. No job is currently waiting for it.",
) -> None:
    """Parse the payload argument, pass it to ``send``, and print the ids of the jobs that were woken."""
    payload = arguments.get_json("payload", options["payload"], max_bytes=conf.get().max_signal_bytes)
    result = send(payload)
    woken = [] if isinstance(result, Deferred) else result
    if options["format"] != "text":
        out.write(output.dump({"woken": woken}))
    elif woken:
        out.write(f"Signal sent. Jobs woken: {', '.join(map(str, woken))}")
    else:
        out.write(stored_message)
