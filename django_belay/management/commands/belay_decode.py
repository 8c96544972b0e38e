from __future__ import annotations

import sys
from pathlib import Path
from typing import Any

from django.core.management.base import CommandError, CommandParser
from django.utils.translation import gettext as _

from django_belay.contract.envelope import EnvelopeError, Opaque, decode, is_etf
from django_belay.contract.etf import DEFAULT_LIMITS
from django_belay.contract.parsing import clean
from django_belay.management.output import PrintingCommand, add_format, dump


class Command(PrintingCommand):
    help = (
        "Decodes a stored step value or job result and prints it as JSON, or in hexadecimal if it has no "
        "JSON representation. Exits with status 1 if the value is invalid."
    )
    requires_system_checks: list[str] = []
    requires_migrations_checks = False

    def add_arguments(self, parser: CommandParser) -> None:
        source = parser.add_mutually_exclusive_group()
        source.add_argument("file", nargs="?", help="A file with the raw value. Defaults to standard input.")
        source.add_argument("--hex", help=r"The value in hexadecimal, with or without psql's \x prefix.")
        add_format(parser, jsonl=False)

    def handle(self, *args: Any, **options: Any) -> None:
        data = _read(options["file"], options["hex"])
        try:
            value = decode(data)
        except EnvelopeError as error:
            self._fail(data, error, as_json=options["format"] == "json")
        report = _report(data, value)
        self.stdout.write(dump(report) if options["format"] == "json" else _text(report))

    def _fail(self, data: bytes, error: EnvelopeError, *, as_json: bool) -> None:
        if as_json:
            self.stdout.write(dump({"encoding": _encoding(data), "refused": str(error)}))
        raise CommandError(_("Cannot decode the value: %(reason)s") % {"reason": error})


def _read(file: str | None, hexadecimal: str | None) -> bytes:
    if hexadecimal is not None:
        return _from_hex(hexadecimal)
    limit = DEFAULT_LIMITS.max_bytes + 1  # The extra byte lets decode() detect oversized input.
    if file is None or file == "-":
        return sys.stdin.buffer.read(limit)
    try:
        with Path(file).open("rb") as stream:
            return stream.read(limit)
    except OSError as error:
        raise CommandError(
            _("Cannot read %(file)s: %(reason)s") % {"file": file, "reason": error.strerror}
        ) from error


def _from_hex(text: str) -> bytes:
    digits = clean(text).lower().removeprefix("\\x").removeprefix("0x")
    try:
        return bytes.fromhex(digits)
    except ValueError:
        raise CommandError(_("--hex must be pairs of hexadecimal digits, such as 836101.")) from None


def _encoding(data: bytes) -> str:
    return "etf" if is_etf(data) else "json"


def _report(data: bytes, value: Any) -> dict[str, Any]:
    if isinstance(value, Opaque):
        details = {"reason": value.reason, "bytes": len(value.data), "hex": value.data.hex()}
        return {"encoding": _encoding(data), "opaque": details}
    return {"encoding": _encoding(data), "value": value}


def _text(report: dict[str, Any]) -> str:
    if "opaque" in report:
        return str(_("Cannot show this %(bytes)d-byte value as JSON: %(reason)s\n%(hex)s") % report["opaque"])
    return dump(report["value"], indent=2)
