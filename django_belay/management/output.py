"""The base class, common arguments and output formatting of the management commands."""

from __future__ import annotations

import base64
import dataclasses
import json
import os
import re
import sys
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from typing import Any, Final, TypeVar

from django.core.management.base import BaseCommand, CommandError, CommandParser, OutputWrapper
from django.utils.dateparse import parse_date, parse_datetime
from django.utils.timezone import is_naive, make_aware

from django_belay import conf
from django_belay.contract import envelope
from django_belay.contract.envelope import Opaque
from django_belay.contract.job import Job
from django_belay.contract.json_value import JsonError, loads
from django_belay.contract.printable import printable as one_line
from django_belay.contract.state import STATES
from django_belay.exceptions import BelayError

ResultT = TypeVar("ResultT")

#: The exit status that a shell reports for a process killed by SIGPIPE.
EXIT_BROKEN_PIPE: Final = 141

_DURATION = re.compile(r"(\d{1,6})(s|m|h|d|w)")
_UNITS = {"s": "seconds", "m": "minutes", "h": "hours", "d": "days", "w": "weeks"}


class PrintingCommand(BaseCommand):
    """A command that exits quietly when its output pipe is closed, as in ``belay_jobs list | head``."""

    def execute(self, *args: Any, **options: Any) -> str | None:
        try:
            try:
                return super().execute(*args, **options)
            finally:
                self.stdout.flush()
        except BrokenPipeError:
            # Prevent a second BrokenPipeError when Python flushes the buffer at exit.
            os.dup2(os.open(os.devnull, os.O_WRONLY), self.stdout.fileno())
            sys.exit(EXIT_BROKEN_PIPE)


@contextmanager
def command_errors() -> Iterator[None]:
    """Re-raise any ``BelayError`` as a ``CommandError``."""
    try:
        yield
    except BelayError as error:
        raise to_command_error(error) from error


def to_command_error(error: Exception, *, returncode: int = 1) -> CommandError:
    """Convert an exception to a ``CommandError``, escaping terminal control characters in each line."""
    return CommandError("\n".join(map(one_line, str(error).split("\n"))), returncode=returncode)


def add_format(parser: CommandParser, *, jsonl: bool = True) -> None:
    formats = ("text", "json", "jsonl") if jsonl else ("text", "json")
    text = "The output format. Defaults to text." + (" jsonl prints one object per line." if jsonl else "")
    parser.add_argument("--format", choices=formats, default="text", help=text)


def add_dry_run(parser: CommandParser) -> None:
    parser.add_argument("--dry-run", action="store_true", help="Show the changes without making them.")


def add_job_options(parser: CommandParser) -> None:
    """Add the flags that override a job's options when it is enqueued."""
    parser.add_argument("--queue", help="The queue to use instead of the job's default queue.")
    parser.add_argument("--priority", type=int, help="The job's priority. Lower values run first.")
    parser.add_argument("--max-attempts", type=int, help="The number of attempts before the job fails.")
    parser.add_argument("--meta", metavar="JSON", help="Metadata to store with the job, as a JSON object.")


def add_filters(parser: CommandParser) -> None:
    parser.add_argument(
        "--state",
        action="append",
        choices=STATES,
        help="Only jobs in this state. Can be used multiple times.",
    )
    parser.add_argument("--queue", help="Only jobs in this queue.")
    parser.add_argument("--kind", help="Only jobs of this kind.")
    parser.add_argument("--workflow", metavar="ID", help="Only jobs in this workflow.")
    parser.add_argument(
        "--since",
        metavar="WHEN",
        help="Only jobs enqueued since a date or ISO 8601 timestamp, or within a duration (90m, 2h, 7d).",
    )


def parse_filters(options: Mapping[str, Any]) -> dict[str, Any]:
    """Convert the filter flags to keyword arguments for ``client.list_jobs()``."""
    values = {
        "states": options["state"],
        "queue": options["queue"],
        "kind": options["kind"],
        "workflow_id": options["workflow"],
        "since": parse_since(options["since"]),
    }
    return {name: value for name, value in values.items() if value is not None}


def parse_since(text: str | None) -> datetime | None:
    """Parse ``--since``, which is a date, an ISO 8601 timestamp or a duration before now."""
    if text is None:
        return None
    if (match := _DURATION.fullmatch(text)) is not None:
        with suppress(OverflowError):
            return conf.clock().now() - _to_timedelta(match)
    elif (timestamp := _parse_iso(text)) is not None:
        return timestamp
    raise CommandError(
        f"Invalid --since {text!r}. Use a duration (90m, 2h, 7d), a date or a timestamp (2026-05-01T12:00Z)."
    )


def parse_timestamp(option: str, text: str) -> datetime:
    """Parse ``now``, a delay such as ``+2h``, a date or an ISO 8601 timestamp."""
    if text == "now":
        return conf.clock().now()
    if text.startswith("+") and (match := _DURATION.fullmatch(text[1:])) is not None:
        with suppress(OverflowError):
            return conf.clock().now() + _to_timedelta(match)
    elif (timestamp := _parse_iso(text)) is not None:
        return timestamp
    raise CommandError(
        f"Invalid {option} {text!r}. Use now, a delay (+90m, +2h), a date or a timestamp (2026-05-01T12:00Z)."
    )


def _to_timedelta(match: re.Match[str]) -> timedelta:
    return timedelta(**{_UNITS[match[2]]: int(match[1])})


def _parse_iso(text: str) -> datetime | None:
    try:
        timestamp = parse_datetime(text) or _midnight(parse_date(text))
        if timestamp is not None:
            return make_aware(timestamp) if is_naive(timestamp) else timestamp.astimezone(UTC)
    except (ValueError, OverflowError):  # The date does not exist or is out of range.
        pass
    return None


def _midnight(day: date | None) -> datetime | None:
    return None if day is None else datetime(day.year, day.month, day.day)


def parse_object(option: str, text: str) -> dict[str, Any]:
    """Parse the value of a command-line option as a JSON object, or raise ``CommandError``."""
    try:
        value = loads(text.encode("utf-8", "surrogatepass"))
    except JsonError as error:
        raise CommandError(f"Cannot parse {option}: {error}") from None
    if not isinstance(value, dict):
        raise CommandError(
            f'{option} must be a JSON object such as {{"order_id": 42}}, got {type(value).__name__}.'
        )
    return value


def positive_int(text: str) -> int:
    number = int(text)
    if number < 1:
        raise ValueError(text)
    return number


positive_int.__name__ = "positive integer"  # argparse uses this name in its error message


def job_as_json(job: Job) -> dict[str, Any]:
    """Return all fields of a job, with the result decoded."""
    fields = {field.name: getattr(job, field.name) for field in dataclasses.fields(job)}
    fields["result"] = envelope.decode_or_opaque(job.result)
    return fields


def dump(value: Any, *, indent: int | None = None) -> str:
    """Serialize a value as JSON, escaping terminal control characters."""
    text = json.dumps(value, ensure_ascii=False, default=_json_default, indent=indent)
    return "\n".join(map(_escape, text.split("\n")))


def _escape(text: str) -> str:
    if text.isprintable():
        return text
    return "".join(char if char.isprintable() else json.dumps(char)[1:-1] for char in text)


def _json_default(value: Any) -> Any:
    if isinstance(value, datetime):
        return value.isoformat().replace("+00:00", "Z")
    if isinstance(value, Opaque):
        return value.as_json()
    if isinstance(value, bytes | memoryview):
        return base64.b64encode(bytes(value)).decode()
    if isinstance(value, Decimal):
        return str(value)
    if dataclasses.is_dataclass(value) and not isinstance(value, type):
        return {field.name: getattr(value, field.name) for field in dataclasses.fields(value)}
    return list(value) if isinstance(value, set | frozenset | tuple) else str(value)


def printable(value: Any) -> str:
    """Format any value as a single line that is safe to print to a terminal."""
    if value is None:
        return "-"
    if isinstance(value, Decimal):
        text = format(value, "f")
    elif isinstance(value, datetime):
        text = _json_default(value)
    else:
        text = value if isinstance(value, str) else dump(value)
    return one_line(text)


def write_items(
    out: OutputWrapper,
    output_format: str,
    name: str,
    items: Sequence[Any],
    *,
    as_json: Callable[[Any], Any],
    columns: Sequence[str],
    row: Callable[[Any], Sequence[Any]],
    **extra: Any,
) -> None:
    """Write items as a table, as JSON Lines, or as one JSON object that also has the ``extra`` keys."""
    if output_format == "json":
        out.write(dump({name: [as_json(item) for item in items], **extra}))
    elif output_format == "jsonl":
        for item in items:
            out.write(dump(as_json(item)))
    else:
        write_table(out, columns, [row(item) for item in items])


def write_results(
    out: OutputWrapper,
    output_format: str,
    name: str,
    results: Iterator[ResultT],
    *,
    as_json: Callable[[ResultT], dict[str, Any]],
    as_text: Callable[[ResultT], str],
) -> list[ResultT]:
    """Write the result of an action for each item as it arrives, followed by the totals.

    Results obtained before an interruption are still written. The JSON key ``what`` holds a result's status.
    """
    written: list[ResultT] = []
    try:
        for result in results:
            written.append(result)
            if output_format == "jsonl":
                out.write(dump(as_json(result)))
            elif output_format == "text":
                out.write(as_text(result))
    except BrokenPipeError:
        if as_json(written[-1])["what"] != "would be done":
            deque(results, maxlen=0)  # Finish the changes even though the output is closed.
        raise
    finally:
        entries = [as_json(result) for result in written]
        skipped = sum(entry["what"] == "skipped" for entry in entries)
        if output_format == "json":
            out.write(dump({name: entries, "done": len(entries) - skipped, "skipped": skipped}))
        elif output_format == "text":
            status = "would be done" if any(entry["what"] == "would be done" for entry in entries) else "done"
            out.write(f"{len(entries) - skipped} {status}, {skipped} skipped")
    return written


def write_table(out: OutputWrapper, columns: Sequence[str], rows: Iterable[Sequence[Any]]) -> None:
    """Write a table with a header and aligned columns."""
    table = [list(columns), *([printable(cell) for cell in row] for row in rows)]
    widths = [max(map(len, column)) for column in zip(*table, strict=True)]
    for row in table:
        line = "  ".join(cell.ljust(width) for cell, width in zip(row, widths, strict=True))
        out.write(line.rstrip())
