import sys
from pathlib import Path
from typing import Any

from django.core.management.base import CommandError, CommandParser
from django.utils.translation import gettext as _

from django_belay.contract.envelope import EnvelopeError, Opaque, decode, is_etf
from django_belay.contract.etf import DEFAULT_LIMITS
from django_belay.management.output import PrintingCommand, add_format, dump
from django_belay.parsing import clean


class Command(PrintingCommand):
    help = (
        "Decodes a stored step value or job result and prints it as JSON, or in hexadecimal if it has no "
        "JSON representation. Exits with status 1 if the value is invalid."
    )
    requires_system_checks: list[str] = []

    def add_arguments(self, parser: CommandParser) -> None:
        source = parser.add_mutually_exclusive_group()
        source.add_argument("file", nargs="?", help="A file with the raw value. Defaults to standard input.")
        source.add_argument("--hex", help=r"The value in hexadecimal, with or without psql's \x prefix.")
        add_format(parser, jsonl=False)

    def handle(self, *args: Any, **options: Any) -> None:
        data = _read(options["file"], options["hex"])
        encoding = "etf" if is_etf(data) else "json"
        try:
            value = decode(data)
        except EnvelopeError as error:
            if self.format == "json":
                self.stdout.write(dump({"encoding": encoding, "refused": str(error)}))
            raise CommandError(_("Cannot decode the value: %(reason)s") % {"reason": error}) from error
        if isinstance(value, Opaque):
            details = {"reason": value.reason, "bytes": len(value.data), "hex": value.data.hex()}
            text = _("Cannot show this %(bytes)d-byte value as JSON: %(reason)s\n%(hex)s") % details
            self.write(text, {"encoding": encoding, "opaque": details})
        else:
            self.write(dump(value, indent=2), {"encoding": encoding, "value": value})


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
