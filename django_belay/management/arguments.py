"""Connect the arguments of the management commands to ``parsing``.

``call_command()`` passes keyword arguments without applying an argument's ``type``. Options that callers pass
as text are therefore converted in ``handle()``, with ``parse()``.
"""

import argparse
import codecs
import io
import json
import math
import sys
from collections.abc import Callable, Collection, Iterable, Sequence
from contextlib import suppress
from contextvars import ContextVar
from copy import copy
from datetime import datetime, timedelta
from functools import partial
from typing import Any

from django.core.management.base import BaseCommand, CommandError, CommandParser, OutputWrapper
from django.utils.timezone import get_current_timezone

from django_belay import conf, parsing
from django_belay._api import queue_names
from django_belay.parsing.ids import parse_id_file
from django_belay.utils.printable import printable

#: Indentation, escapes and UTF-16 can make a file this many times larger than the stored JSON.
MAX_EXPANSION = 16
#: The size limit of a list of job IDs in standard input.
MAX_ID_BYTES = 2**24

_REPEATED = "_repeated_"
_stderr: ContextVar[OutputWrapper] = ContextVar("stderr")


def _escape_as_json(error: Any) -> tuple[str, int]:
    """Replace characters that cannot be encoded. Unlike "backslashreplace", this keeps JSON output valid."""
    return json.dumps(error.object[error.start : error.end])[1:-1], error.end


class ParsingCommand(BaseCommand):
    """A command that accepts choices in any case, and warns about ambiguous arguments."""

    def create_parser(self, prog_name: str, subcommand: str, **kwargs: Any) -> CommandParser:
        # Django has no option for the parser's class, so let it build a parent with only its own arguments.
        bare: Any = copy(self)
        bare.add_arguments = lambda parser: None
        parent = BaseCommand.create_parser(bare, prog_name, subcommand, **kwargs)
        parser = _Parser(
            parents=[parent],
            add_help=False,
            prog=parent.prog,
            description=parent.description,
            formatter_class=parent.formatter_class,
            missing_args_message=parent.missing_args_message,
            called_from_command_line=parent.called_from_command_line,
        )
        self.add_arguments(parser)
        return parser

    def run_from_argv(self, argv: list[str]) -> None:
        if isinstance(sys.stdout, io.TextIOWrapper):
            codecs.register_error("django_belay.json", _escape_as_json)
            sys.stdout.reconfigure(errors="django_belay.json")
        super().run_from_argv(argv)

    def execute(self, *args: Any, **options: Any) -> str | None:
        with _stderr.set(OutputWrapper(options["stderr"]) if options.get("stderr") else self.stderr):
            for key in [key for key in options if key.startswith(_REPEATED)]:
                warn_ambiguous(f"{options.pop(key)} was given different values. Using the last value.")
            return super().execute(*args, **options)

    def check(self, *args: Any, **options: Any) -> None:
        with suppress(BrokenPipeError):  # Only warnings are written here. Errors are raised.
            super().check(*args, **options)


class _Parser(CommandParser):
    """A parser whose default action is ``_StoreLast``. Its subparsers have the same class."""

    def __init__(self, **kwargs: Any) -> None:
        super().__init__(**kwargs)
        self.register("action", None, _StoreLast)
        self.register("action", "store", _StoreLast)


class _StoreLast(argparse.Action):
    """Stores an option's last value, and records a conflict for ``ParsingCommand.execute()`` to report."""

    def __init__(self, **kwargs: Any) -> None:
        super().__init__(**kwargs)
        self.stored_in: argparse.Namespace | None = None
        if self.choices is not None and self.type is None:
            self.type = typed(partial(parsing.parse_choice, choices=tuple(self.choices)))

    def __call__(
        self, parser: Any, namespace: argparse.Namespace, values: Any, option_string: str | None = None
    ) -> None:
        if self.stored_in is namespace and getattr(namespace, self.dest) != values:
            setattr(namespace, _REPEATED + self.dest, option_string)
        self.stored_in = namespace
        setattr(namespace, self.dest, values)


class _ChoiceLists(tuple[str, ...]):
    """Choices for the help text. The argument's ``type`` validates them and returns a list."""

    def __contains__(self, value: object) -> bool:
        return isinstance(value, list)


def typed[ValueT](parse_text: Callable[[str], ValueT]) -> Callable[[str], ValueT]:
    """Adapt a parsing function for the ``type`` parameter of ``add_argument()``."""

    def convert(text: str) -> ValueT:
        try:
            return parse_text(text)
        except parsing.ParseError as error:
            raise argparse.ArgumentTypeError(str(error)) from None

    return convert


name = typed(parsing.parse_name)
integer = typed(parsing.parse_integer)
positive_int = typed(partial(parsing.parse_integer, minimum=1))
job_id = typed(parsing.parse_id)


@typed
def seconds(text: str) -> float:
    """Parse a duration or any number of seconds, including ``inf``."""
    with suppress(ValueError):
        if not math.isnan(number := float(text)):
            return number
    return parsing.parse_duration(text).total_seconds()


def add_list(parser: CommandParser, flag: str, *, help: str, **options: Any) -> None:
    """Add an option that can be repeated and takes values separated by commas.

    Without ``choices``, pass the option's value to ``get_names()``.
    """
    if choices := options.pop("choices", None):
        options |= {
            "action": "extend",
            "choices": _ChoiceLists(choices),
            "type": typed(
                lambda text: [parsing.parse_choice(item, choices) for item in parsing.parse_list(text)]
            ),
        }
    text = f"{help} Separate several with commas, or repeat the option."
    parser.add_argument(flag, help=text, **{"action": "append", **options})


def parse[ValueT](label: str, parse_text: Callable[[Any], ValueT], text: str | bytes) -> ValueT:
    """Apply a parsing function, and raise a ``CommandError`` that names the argument if it fails."""
    try:
        return parse_text(text)
    except parsing.ParseError as error:
        raise CommandError(printable(f"Invalid {label}: {error}")) from None


def get_names(
    label: str, texts: str | Sequence[str] | None, exists: Callable[[str], bool] = lambda text: False
) -> list[str]:
    """Return the names in a list option. An existing name is kept whole, even if it contains a comma."""
    names: list[str] = []
    for text in [texts] if isinstance(texts, str) else texts or ():
        items = parse(label, parsing.parse_list, text)
        names += [text] if items != [text] and exists(text) else items
    return list(dict.fromkeys(names))


def get_filter(field: str, texts: str | Sequence[str] | None) -> list[str]:
    """Return the names in a filter. A blank value is kept, because dropping it would select every job."""
    names: list[str] = []
    for text in [texts] if isinstance(texts, str) else texts or ():
        if parsing.clean(text.replace(",", "")):
            names += get_names(f"--{field}", text, lambda name: _has_jobs(**{field: name}))
        else:
            names.append(text)
    return list(dict.fromkeys(names))


def get_target_queue(err: OutputWrapper, label: str, text: str | None) -> str | None:
    """Return the queue that a job is put in, with a warning if the queue is unknown."""
    if text is None:
        return None
    known = queue_names.get_known_names()
    queue = get_one_queue(label, text, known)
    warn(err, queue_names.get_spelling_warning(queue, known))
    return queue


def get_one_queue(label: str, text: str, known: Collection[str]) -> str:
    """Return the name in an argument that takes a single queue."""
    queue = text if text in known else parse(label, parsing.parse_name, text)
    if "," in queue and queue not in known:
        warn_ambiguous(f"{label} takes one queue. Using {queue!r} as a single name.")
    return queue


def warn_unknown_queues(err: OutputWrapper, names: Iterable[str]) -> None:
    """Warn about each queue in a filter that is unknown and has no jobs."""
    for queue in names:
        if not _has_jobs(queue=queue):
            warn(err, queue_names.get_spelling_warning(queue))


def _has_jobs(**criteria: Any) -> bool:
    from django_belay import client

    return bool(client.list_jobs(**criteria, limit=1))


def warn(err: OutputWrapper, text: str | None) -> None:
    """Write a warning, unless it is empty. A closed standard error does not stop the command."""
    if text:
        with suppress(OSError):
            err.write(printable(f"Warning: {text}"))


def warn_ambiguous(text: str) -> None:
    """Write a warning to the standard error of the running command."""
    warn(_stderr.get(OutputWrapper(sys.stderr)), text)


def warn_unknown(err: OutputWrapper, problem: str, name: str, known: Collection[str]) -> None:
    """Warn about ``problem`` and suggest a correction if ``name`` is not known."""
    if name not in known:
        warn(err, f"{problem} {parsing.hint_for(name, known, 'Check the spelling.')}")


def get_timestamp(label: str, text: str, *, past: bool = False, unit: timedelta | None = None) -> datetime:
    """Parse an absolute or relative time in the project's time zone."""
    now, zone = conf.clock().now(), get_current_timezone()
    return parse(
        label,
        partial(parsing.parse_timestamp, now=now, zone=zone, past=past, unit=unit, warn=warn_ambiguous),
        text,
    )


def get_json(label: str, text: str, *, max_bytes: int | None = None) -> Any:
    """Parse JSON. If the value has a size limit, ``-`` reads it from standard input."""
    parse_json = partial(parsing.parse_json, warn=warn_ambiguous)
    if max_bytes is None or text != "-":
        return parse(label, partial(parse_json, in_shell=True), text)
    return parse(label, parse_json, _read_stdin(label, max_bytes, max(max_bytes * MAX_EXPANSION, 2**20)))


def read_ids() -> list[int]:
    """Return the job IDs in standard input, which may be empty."""
    data = _read_stdin("job IDs", MAX_ID_BYTES, MAX_ID_BYTES)
    return parse("job ID in standard input", parse_id_file, data)


def _read_stdin(label: str, max_bytes: int, limit: int) -> str | bytes:
    """Read up to ``limit`` bytes. The error for more names ``max_bytes``, the limit of the parsed value."""
    data: str | bytes = getattr(sys.stdin, "buffer", sys.stdin).read(limit + 1)
    if len(data) > limit:
        raise CommandError(f"Standard input is too large. The limit for {label} is {max_bytes:,} bytes.")
    return data


def get_object(label: str, text: str, *, max_bytes: int | None = None) -> dict[str, Any]:
    """Parse a JSON object, as ``get_json()`` does."""
    value = get_json(label, text, max_bytes=max_bytes)
    if not isinstance(value, dict):
        raise CommandError(
            f'{label} must be a JSON object such as {{"order_id": 42}}, got {type(value).__name__}.'
        )
    return value
