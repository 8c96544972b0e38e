"""The base class and output formatting of the management commands."""

import base64
import dataclasses
import json
import os
import sys
from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from datetime import datetime
from decimal import Decimal
from typing import Any, Final, Protocol, TextIO

from django.core.management.base import CommandError, CommandParser, OutputWrapper

from django_belay._api.extension_jobs import find_extension
from django_belay._api.privacy import mask_input, mask_keys
from django_belay._api.waits import list_awaited_names
from django_belay._platform import files
from django_belay.contract import envelope
from django_belay.contract.envelope import Opaque
from django_belay.contract.job import Job
from django_belay.contract.outcome import ANY_SIGNAL
from django_belay.exceptions import BelayError
from django_belay.management.arguments import ParsingCommand
from django_belay.utils.printable import printable as one_line

#: The exit status that a shell reports for a process killed by SIGPIPE.
EXIT_BROKEN_PIPE: Final = 141


class Result(Protocol):
    """The result of an action on one item."""

    @property
    def status(self) -> str: ...
    def as_json(self) -> dict[str, Any]: ...
    def as_text(self, action: str) -> str: ...


class _StandardOutput(OutputWrapper):
    """Raises ``BrokenPipeError`` for a closed pipe, which Windows reports as ``EINVAL``."""

    def write(self, *args: Any, **kwargs: Any) -> None:  # type: ignore[override]  # As in Django.
        self._call(super().write, *args, **kwargs)

    def flush(self) -> None:
        self._call(super().flush)

    def _call(self, method: Callable[..., None], *args: Any, **kwargs: Any) -> None:
        try:
            method(*args, **kwargs)
        except OSError as error:
            if error.errno == files.CLOSED_PIPE:
                raise BrokenPipeError(*error.args) from error
            raise


class PrintingCommand(ParsingCommand):
    """A command that writes its result in the format that ``--format`` selects.

    It exits quietly when its output pipe is closed, as in ``belay_jobs list | head``.
    """

    def __init__(self, stdout: TextIO | None = None, *args: Any, **kwargs: Any) -> None:
        super().__init__(stdout, *args, **kwargs)
        self.stdout = _StandardOutput(stdout or sys.stdout)

    def execute(self, *args: Any, **options: Any) -> str | None:
        self.format: str = options.get("format", "text")
        try:
            try:
                return super().execute(*args, **options)
            finally:
                self.stdout.flush()
        except BrokenPipeError:
            # Prevent a second BrokenPipeError when Python flushes the buffer at exit.
            os.dup2(os.open(os.devnull, os.O_WRONLY), self.stdout.fileno())
            sys.exit(EXIT_BROKEN_PIPE)

    def handle(self, *args: Any, **options: Any) -> None:
        with command_errors():
            self.run(options)

    def run(self, options: dict[str, Any]) -> None:
        """Do the command's work. By default, call the method of the subcommand, such as ``_list()``."""
        getattr(self, f"_{options['action']}")(options)

    def write(self, text: str, data: Any) -> None:
        """Write ``text`` in the text format, and ``data`` in the JSON formats."""
        self.stdout.write(text if self.format == "text" else dump(data))

    def write_items(
        self,
        name: str,
        items: Sequence[Any],
        *,
        as_json: Callable[[Any], Any],
        columns: Sequence[str],
        row: Callable[[Any], Sequence[Any]],
        **extra: Any,
    ) -> None:
        """Write items as a table, as JSON Lines, or as one JSON object that also has the ``extra`` keys."""
        if self.format == "json":
            self.stdout.write(dump({name: [as_json(item) for item in items], **extra}))
        elif self.format == "jsonl":
            for item in items:
                self.stdout.write(dump(as_json(item)))
        else:
            write_table(self.stdout, columns, [row(item) for item in items])

    def write_results[ResultT: Result](
        self, name: str, results: Iterator[ResultT], action: str, *, is_plan: bool
    ) -> list[ResultT]:
        """Write the result of an action for each item as it arrives, followed by the totals.

        Results obtained before an interruption are still written.
        """
        written: list[ResultT] = []
        try:
            for result in results:
                written.append(result)
                if self.format == "jsonl":
                    self.stdout.write(dump(result.as_json()))
                elif self.format == "text":
                    self.stdout.write(result.as_text(action))
        except BrokenPipeError:
            if not is_plan:
                deque(results, maxlen=0)  # Finish the changes even though the output is closed.
            raise
        finally:
            statuses = Counter(result.status for result in written)
            done, skipped = len(written) - statuses["skipped"], statuses["skipped"]
            if self.format == "json":
                entries = [result.as_json() for result in written]
                self.stdout.write(dump({name: entries, "done": done, "skipped": skipped}))
            elif self.format == "text":
                status = "would be done" if is_plan else "done"
                self.stdout.write(f"{done} {status}, {skipped} skipped")
        return written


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


def job_as_json(job: Job) -> dict[str, Any]:
    """Return all fields of a job, with sensitive arguments masked, the result decoded and awaited signals listed."""
    fields = {field.name: getattr(job, field.name) for field in dataclasses.fields(job)}
    fields |= {"input": mask_input(job.kind, job.input), **mask_keys(job, with_payloads=True)}
    fields["result"] = envelope.decode_or_opaque(job.result)
    if job.await_name == ANY_SIGNAL:
        fields["awaited_signals"] = list_awaited_names(job)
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


def write_table(out: OutputWrapper, columns: Sequence[str], rows: Iterable[Sequence[Any]]) -> None:
    for line in format_table(columns, rows):
        out.write(line)


def format_table(columns: Sequence[str], rows: Iterable[Sequence[Any]]) -> list[str]:
    """Return the lines of a table with a header and aligned columns."""
    table = [list(columns), *([printable(cell) for cell in row] for row in rows)]
    widths = [max(map(len, column)) for column in zip(*table, strict=True)]
    return ["  ".join(map(str.ljust, row, widths, strict=False)).rstrip() for row in table]


def summarize_task(job: dict[str, Any]) -> dict[str, Any]:
    """Show the arguments of another framework's task instead of its message, and omit its attempt limit."""
    if (extension := find_extension(job["kind"])) is None:
        return job
    summary = {name: value for name, value in job.items() if name != "max_attempts"}
    return {**summary, "input": extension.describe_arguments(job["input"]) or job["input"]}
