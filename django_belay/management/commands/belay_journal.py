import argparse
import json
import math
import os
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import nullcontext, suppress
from dataclasses import asdict
from datetime import timedelta
from operator import attrgetter
from pathlib import Path
from typing import Any, NoReturn

from django.core.management.base import CommandError, CommandParser

from django_belay import conf
from django_belay._platform import files
from django_belay.db import storage_for_client
from django_belay.exceptions import BelayError, ConfigurationError, JournalError, Unavailable
from django_belay.management import arguments
from django_belay.management.database_copy import DatabaseBackup, DatabaseRestore, find_database
from django_belay.management.journal_access import recover_journal, release_idle_owner
from django_belay.management.output import PrintingCommand, add_format, printable, to_command_error
from django_belay.management.progress import ProgressBar
from django_belay.parsing import ParseError, clean, parse_duration, parse_size
from django_belay.records.reserved import REJECTED_SCOPE
from django_belay.records.retention import RetentionPolicy
from django_belay.registry import registry
from django_belay.storage.journal.files.backup import CopyOptions, backup, restore
from django_belay.storage.journal.files.compaction import compact
from django_belay.storage.journal.files.creation import create_store
from django_belay.storage.journal.files.diagnosis import diagnose
from django_belay.storage.journal.files.disk import io_error
from django_belay.storage.journal.files.inspection import error_as_json, inspect
from django_belay.storage.journal.files.journal import Journal, JournalOptions, open_journal
from django_belay.storage.journal.files.recovery import Progress, ReadBudgets
from django_belay.storage.journal.files.salvage import salvage
from django_belay.storage.journal.format.describe import KINDS, describe, is_known_kind
from django_belay.storage.journal.format.errors import with_location
from django_belay.storage.journal.format.limits import MAX_SEALED_BYTES
from django_belay.storage.journal.format.manifest import INFINITY, MAX_HOURS, Retention
from django_belay.storage.journal.rpc.directory import JournalDirectory
from django_belay.storage.journal.store.retention import (
    from_manifest_period,
    prune_offline,
    to_manifest_period,
)

EXIT_FAILURE = 1
EXIT_USAGE = 2

_SUMMARY_FIELDS = ("store_id", "segments", "records", "bytes", "retention", "extension_records")
# Replaces the usual advice to preserve the directory, which does not apply to "decode".
_DECODE_ADVICE = "Check KIND and the bytes. See docs/internals/store-v2.md for the expected format."
_DATABASE_HELP = {
    "backup": "Also copy the project's SQLite database to this new file, at the same moment as the store.",
    "restore": "Also restore the project's SQLite database from this file. The database must not exist.",
}
_HOUR = timedelta(hours=1)
_STDIN_CHUNK = 1 << 20


class Command(PrintingCommand):
    help = (
        "Creates, inspects, maintains and serves journals, and moves jobs between storage backends. "
        "Exits with status 1 if the operation is rejected, leaving the source unchanged, or 2 on a usage "
        'error. With --format json, the "refusal" key contains the error code.'
    )
    requires_system_checks: list[str] = []  # Recovery must work without valid settings.

    def add_arguments(self, parser: CommandParser) -> None:
        actions = parser.add_subparsers(dest="action", required=True, metavar="ACTION")
        self._add_store_parser(
            actions, "init", "Create a new store.", "--retention", "--use-empty", "--durability"
        )
        self._add_store_parser(
            actions, "inspect", "Print statistics about a store, and whether it is portable to Tay 1.8."
        )
        self._add_store_parser(
            actions, "verify", "Check a store's integrity. Exit with status 1 if it is invalid."
        )
        self._add_store_parser(
            actions, "compact", "Rewrite a store without its expired jobs.", "--retention", "--durability"
        )
        self._add_decode_parser(actions)
        self._add_copy_parser(actions, "backup", "Copy a store to a new directory, even while it is in use.")
        self._add_copy_parser(
            actions, "restore", "Verify a backup against its catalog and copy it to a new directory."
        )
        self._add_salvage_parser(actions)
        self._add_serve_parser(actions)
        self._add_adopt_parser(actions)
        self._add_rejected_parser(actions)
        self._add_transfer_parser(
            actions, "export", "Export all jobs from the configured storage backend to a file."
        )
        self._add_transfer_parser(
            actions, "import", "Import a file into PostgreSQL, which can be in use, or into an empty journal."
        )

    def handle(self, *args: Any, **options: Any) -> None:
        self.bar = ProgressBar(self.stderr) if options["format"] == "text" and self.stderr.isatty() else None
        try:
            try:
                report = getattr(self, f"do_{options['action']}")(options)
            finally:
                if self.bar is not None:
                    self.bar.finish()
        except JournalError as error:
            self._fail(error, options)
        except OSError as error:
            path = options.get("path") or options.get("source") or error.filename or ""
            self._fail(io_error(error, str(path)), options)
        except (ConfigurationError, Unavailable) as error:
            status = EXIT_FAILURE if options["action"] == "adopt" else EXIT_USAGE
            raise to_command_error(error, returncode=status) from error
        if options["format"] == "json":
            self.stdout.write(json.dumps({"ok": True, **report}))
        else:
            self.stdout.write(self.style.SUCCESS(f"{options['action']}: ok"))
            self._print_fields(report, "  ")

    def do_init(self, options: dict[str, Any]) -> dict[str, Any]:
        path = self._path(options)
        store_id = create_store(
            path,
            now_ms=_now_ms(),
            retention=options["retention"] or Retention(unit="hours", amount=24),
            use_empty=options["use_empty"],
            **_get_write_settings(path, options),
        )
        return {"path": path, "store_id": store_id.hex()}

    def do_inspect(self, options: dict[str, Any]) -> dict[str, Any]:
        path = self._path(options)
        release_idle_owner(path)
        return asdict(inspect(path, _get_read_budgets(), progress=self._record_progress("read")))

    do_verify = do_inspect

    def do_decode(self, options: dict[str, Any]) -> dict[str, Any]:
        kind = options["kind"]
        if not is_known_kind(kind):
            raise CommandError(
                f"Unknown KIND {kind!r}. Use one of {', '.join(KINDS)}, for example event:8:1.\n"
                "usage: belay_journal decode KIND [HEX | -]",
                returncode=EXIT_USAGE,
            )
        chunks = (
            iter([options["hex"]])
            if options["hex"] != "-"
            else iter(lambda: sys.stdin.read(_STDIN_CHUNK), "")
        )
        try:
            data = _unhex(chunks)
        except ValueError as error:
            raise CommandError(
                f"Invalid HEX: {error}\nConvert raw bytes to hexadecimal with 'xxd -p'.",
                returncode=EXIT_USAGE,
            ) from error
        try:
            return {"kind": kind, "value": describe(kind, data)}
        except JournalError as error:
            raise with_location(error, advice=_DECODE_ADVICE) from None

    def do_compact(self, options: dict[str, Any]) -> dict[str, Any]:
        path = self._path(options)
        journal_options = JournalOptions(**_get_write_settings(path, options), budgets=_get_read_budgets())
        progress = self._record_progress("read")
        release_idle_owner(path)
        with open_journal(path, journal_options, progress=progress) as journal:
            stored = journal.recovered.manifest.terminal_retention
            now_ms = _now_ms()
            retention, policy = _choose_retention(path, options["retention"], stored, now_ms)
            report = compact(
                journal,
                now_ms=now_ms,
                retention=retention,
                offline=True,
                pruner=prune_offline(journal, policy, now_ms=now_ms),
                throttle=self._compaction_progress(journal),
            )
        return {**asdict(report), "epoch_id": report.epoch_id.hex(), "retention": str(retention)}

    def do_backup(self, options: dict[str, Any]) -> dict[str, Any]:
        source, destination, catalog, limits = _get_copy_arguments(options)
        database = None
        if options["with_database"] is not None:
            copy = _absolute(options["with_database"], "--with-database")
            database = DatabaseBackup(
                find_database(source), copy, limits, self._copy_progress("database bytes")
            )
        if not files.CAN_REPLACE_OPEN_FILES:  # Only a store that is not in use can be copied.
            release_idle_owner(source)
        progress = self._copy_progress()
        with database.open(source, destination, catalog) if database else nullcontext():
            report = backup(source, destination, catalog, limits, companion=database, progress=progress)
        return {**asdict(report), **(database.describe() if database else {})}

    def do_restore(self, options: dict[str, Any]) -> dict[str, Any]:
        source, destination, catalog, limits = _get_copy_arguments(options)
        verify = None if options["verify"] is None else _absolute(options["verify"], "--verify")
        journal = _find_own_journal(destination)
        if journal and not journal.directory.exists():
            journal.prepare()
        database = None
        if options["with_database"] is not None:
            copy = _absolute(options["with_database"], "--with-database")
            database = DatabaseRestore(
                copy, find_database(destination), limits, self._copy_progress("database bytes")
            )
        progress = self._copy_progress()
        with database.open(source, destination, catalog) if database else nullcontext():
            report = restore(
                source, destination, catalog, verify, limits, companion=database, progress=progress
            )
        if database:
            return {**asdict(report), **database.describe()}
        if journal:
            journal.save_restore_time(_now_ms())
        return asdict(report)

    def do_salvage(self, options: dict[str, Any]) -> dict[str, Any]:
        if [options["source"], options["destination"]].count(None) != (2 if options["replace"] else 0):
            raise CommandError("Specify either --replace, or SOURCE and DESTINATION.", returncode=EXIT_USAGE)
        if options["replace"]:
            return self._replace_store()
        source = _absolute(options["source"], "SOURCE")
        destination = _absolute(options["destination"], "DESTINATION")
        release_idle_owner(source)
        report = salvage(
            source,
            destination,
            **_get_write_settings(options["destination"], options),
            budgets=_get_read_budgets(),
            progress=self._record_progress("read"),
            write_progress=self._record_progress("written"),
            verify_progress=self._record_progress("checked"),
        )
        return {
            "fault": None if report.fault is None else error_as_json(report.fault),
            "last_good_sequence": report.last_good_sequence,
            "bytes_behind": report.bytes_behind,
            "segments_behind": report.segments_behind,
            "frame_dropped": report.frame_dropped,
            "store": asdict(report.summary),
        }

    def _replace_store(self) -> dict[str, Any]:
        journal = conf.get().journal
        if journal is None:
            return {"replaced": False, "reason": "The storage backend is not the journal."}
        directory = JournalDirectory(Path(journal.directory))
        return recover_journal(directory, self._record_progress("read"), journal.read_budgets)

    def do_serve(self, options: dict[str, Any]) -> dict[str, Any]:
        from django_belay.management.journal_server import serve  # The other actions do not need it.

        def log(text: str) -> None:
            with suppress(OSError):  # Keep serving if the terminal has been closed.
                self.stderr.write(text, str)

        create = not options["no_create"]
        return {"served": serve(options["path"], create=create, idle_exit_s=options["idle_exit"], log=log)}

    def do_adopt(self, options: dict[str, Any]) -> dict[str, Any]:
        from django_belay.db.journal import adopt_database

        return adopt_database(discard_jobs=options["discard_jobs"])

    def do_rejected(self, options: dict[str, Any]) -> dict[str, Any]:
        storage, writes = storage_for_client().storage, {}
        for signal in sorted(storage.list_signals(REJECTED_SCOPE), key=attrgetter("inserted_at")):
            write, error = signal.payload["write"], signal.payload["error"][1]
            writes[signal.name] = printable(f"{signal.inserted_at:%Y-%m-%d %H:%M:%S %Z}, {write}: {error}")
            if options["dismiss"]:
                storage.clear_signal(REJECTED_SCOPE, signal.name)
        return {"count": len(writes), "writes": writes}

    def do_export(self, options: dict[str, Any]) -> dict[str, Any]:
        from django_belay.management import transfer

        run = transfer.export if options["action"] == "export" else transfer.load
        path = Path(_absolute(options["file"], "FILE"))
        try:
            counts = run(path, dry_run=options["dry_run"], progress=self._show_transfer_progress)
        except JournalError:
            raise
        except BelayError as error:
            self._fail(error, options)
        return {"file": str(path), "dry_run": options["dry_run"], "storage": conf.get().backend, **counts}

    do_import = do_export

    def _show_transfer_progress(self, table: str, done: int, total: int) -> None:
        if self.bar is not None:
            self.bar.show(done, total, f"{done:,} of {total:,} rows: {table}")

    def _add_store_parser(self, actions: Any, name: str, text: str, *extras: str) -> None:
        parser = actions.add_parser(name, help=text, description=text)
        parser.add_argument(
            "path", nargs="?", help="The store's directory. Defaults to store/ in the configured journal."
        )
        add_format(parser, jsonl=False)
        if "--retention" in extras:
            parser.add_argument(
                "--retention",
                type=_parse_retention,
                help="How long to keep finished jobs: whole hours (48, 7d) or infinity. Defaults to "
                + (
                    "24."
                    if name == "init"
                    else "RETENTION, unless the store records a longer period. A period that you give also applies to unresolved failures."
                ),
            )
        if "--use-empty" in extras:
            parser.add_argument("--use-empty", action="store_true", help="Allow an existing empty directory.")
        if "--durability" in extras:
            _add_durability(parser)

    def _add_decode_parser(self, actions: Any) -> None:
        text = "Decode a single journal structure, such as a record. Exit with status 1 if it is invalid."
        parser = actions.add_parser("decode", help=text, description=text)
        parser.add_argument(
            "kind",
            type=lambda text: clean(text).lower(),
            metavar="KIND",
            help=f"The type of structure: {', '.join(KINDS)}.",
        )
        parser.add_argument(
            "hex", metavar="HEX", nargs="?", default="-", help="Hexadecimal data. Defaults to standard input."
        )
        add_format(parser, jsonl=False)

    def _add_copy_parser(self, actions: Any, name: str, text: str) -> None:
        parser = actions.add_parser(name, help=text, description=text)
        parser.add_argument("source", help="The directory of the store or backup to copy.")
        parser.add_argument("destination", help="The directory to create. It must not exist.")
        parser.add_argument("catalog", help="The checksum file to write, outside source and destination.")
        if name == "restore":
            parser.add_argument("--verify", help="The catalog that was written with the backup. Required.")
        parser.add_argument("--with-database", metavar="FILE", help=_DATABASE_HELP[name])
        defaults = CopyOptions()
        parser.add_argument(
            "--max-files",
            type=arguments.integer,
            default=defaults.max_files,
            help=f"Fail if the source has more files than this. Defaults to {defaults.max_files:,}.",
        )
        parser.add_argument(
            "--max-bytes",
            type=arguments.typed(parse_size),
            default=defaults.max_bytes,
            help=f"Fail if the source has more bytes than this. Defaults to {defaults.max_bytes:,}.",
        )
        add_format(parser, jsonl=False)
        _add_durability(parser)

    def _add_salvage_parser(self, actions: Any) -> None:
        text = "Create a new store from the records of a damaged store, up to the first damaged record."
        parser = actions.add_parser("salvage", help=text, description=text)
        parser.add_argument(
            "--replace",
            action="store_true",
            help="Replace the configured journal's store if its last write was interrupted, and keep the "
            "original. Reject any other damage. Takes no paths, and is safe to run before every start.",
        )
        parser.add_argument("source", nargs="?", help="The damaged store's directory. It is not modified.")
        parser.add_argument("destination", nargs="?", help="The directory to create. It must not exist.")
        add_format(parser, jsonl=False)
        _add_durability(parser)

    def _add_transfer_parser(self, actions: Any, name: str, text: str) -> None:
        parser = actions.add_parser(name, help=text, description=text)
        parser.add_argument("file", metavar="FILE", help="The path of the export file, in JSON Lines format.")
        parser.add_argument("--dry-run", action="store_true", help="Check and count rows without writing.")
        add_format(parser, jsonl=False)

    def _add_serve_parser(self, actions: Any) -> None:
        text = "Serve the journal to web processes and other commands, without running jobs."
        parser = actions.add_parser("serve", help=text, description=text)
        parser.add_argument(
            "path", nargs="?", metavar="DIRECTORY", help="The journal to serve, if not the configured one."
        )
        parser.add_argument(
            "--idle-exit",
            type=arguments.seconds,
            metavar="DURATION",
            help="Exit after this long without clients, such as 60s.",
        )
        parser.add_argument("--no-create", action="store_true", help="Fail if the store does not exist.")
        add_format(parser, jsonl=False)

    def _add_adopt_parser(self, actions: Any) -> None:
        text = "Cancel or run the jobs that are newer than a restored or replaced database."
        parser = actions.add_parser("adopt", help=text, description=text)
        jobs = parser.add_mutually_exclusive_group(required=True)
        jobs.add_argument("--discard-jobs", action="store_true", help="Cancel them.")
        jobs.add_argument("--keep-jobs", action="store_true", help="Run them against this database.")
        add_format(parser, jsonl=False)

    def _add_rejected_parser(self, actions: Any) -> None:
        text = "List the committed writes that the journal could not apply."
        parser = actions.add_parser("rejected", help=text, description=text)
        parser.add_argument("--dismiss", action="store_true", help="Stop reporting them as a problem.")
        add_format(parser, jsonl=False)

    def _path(self, options: dict[str, Any]) -> str:
        if options["path"] is not None:
            return _absolute(options["path"], "PATH")
        journal = conf.get().journal
        if journal is None or not journal.directory:
            raise CommandError("No journal is configured. Specify the store's path.", returncode=EXIT_USAGE)
        return os.path.join(os.path.realpath(journal.directory), "store")

    def _print_fields(self, fields: dict[str, Any], indent: str) -> None:
        if "extended_jobs" in fields and "open_frame" in fields:  # The JSON output has the format's details.
            jobs = sum(fields["jobs"].values()) + fields["extended_jobs"]
            fields = {
                "jobs": jobs,
                **{name: fields[name] for name in _SUMMARY_FIELDS},
                "portable to Tay 1.8": "yes" if fields["portable"] else "no",
            }
        for name, value in fields.items():
            head = f"{indent}{name.replace('_', ' ')}:"
            if name == "fault" and value is not None:
                value = value["message"]
            if name in ("store", "writes"):
                self.stdout.write(head)
                self._print_fields(value, indent + "  ")
                continue
            text = value if isinstance(value, str) else json.dumps(value, ensure_ascii=False)
            self.stdout.write(f"{head} {self._escape(text)}")

    def _escape(self, text: str) -> str:
        """Escape control characters and any characters that standard output cannot encode."""
        encoding = getattr(self.stdout, "encoding", None) or "utf-8"
        return printable(text).encode(encoding, "backslashreplace").decode(encoding)

    def _fail(self, error: BelayError, options: dict[str, Any]) -> NoReturn:
        report: dict[str, Any] = {"ok": False, "message": str(error)}
        if isinstance(error, JournalError):
            error = diagnose(error, options.get("path") or options.get("source"))
            report = {**error_as_json(error), "message": f"{error}{_describe_leftovers(error, options)}"}
        if options["format"] == "json":
            self.stdout.write(json.dumps(report))
            sys.exit(EXIT_FAILURE)
        text = printable(f"{options['action'].capitalize()} failed: {report['message']}")
        raise CommandError(text, returncode=EXIT_FAILURE) from error

    def _record_progress(self, phase: str) -> Progress | None:
        bar = self.bar
        if bar is None:
            return None
        return lambda records, done, total: bar.show(done, total, f"{records:,} records {phase}", step=phase)

    def _compaction_progress(self, journal: Journal) -> Callable[[int], None] | None:
        """Return a progress callback for compaction, whose count restarts when verification begins."""
        bar, last, phase = self.bar, 0, "written"
        if bar is None:
            return None
        total = len(journal.state.jobs) + len(journal.state.extended)

        def pace(done: int) -> None:
            nonlocal last, phase
            if done < last:
                phase = "checked"
            last = done
            bar.show(done, total, f"{done:,} records {phase}", step=phase)

        return pace

    def _copy_progress(self, unit: str = "bytes") -> Callable[[int, int], None] | None:
        bar = self.bar
        if bar is None:
            return None
        bar.show(0, 1, "reading the source", step="read")
        return lambda done, total: bar.show(done, total, f"{done:,} of {total:,} {unit} copied", step=unit)


def _get_copy_arguments(options: dict[str, Any]) -> tuple[str, str, str, CopyOptions]:
    source, destination, catalog = (
        _absolute(options[name], name.upper()) for name in ("source", "destination", "catalog")
    )
    limits = CopyOptions(
        **_get_write_settings(options["destination"], options),
        max_files=options["max_files"],
        max_bytes=options["max_bytes"],
    )
    return source, destination, catalog, limits


def _find_own_journal(store: str) -> JournalDirectory | None:
    """Return the configured journal if this is its store, even if other settings are invalid."""
    options = conf.get_for_checks().journal
    journal = JournalDirectory(Path(options.directory)) if options else None
    return journal if journal and journal.store == Path(store) else None


def _get_write_settings(path: str, options: dict[str, Any]) -> dict[str, Any]:
    """Return the durability options for a store. In the journal's directory, they default to its settings."""
    defaults = conf.JournalOptions()
    with suppress(ConfigurationError):
        journal = conf.get().journal
        if journal is not None and Path(os.path.realpath(path)).is_relative_to(
            os.path.realpath(journal.directory)
        ):
            defaults = journal
    return {
        "durability": options["durability"] or defaults.durability,
        "validated_filesystem": options["validated_filesystem"] or defaults.validated_filesystem,
    }


def _get_read_budgets() -> ReadBudgets:
    """Return the configured decoding limits, which apply to any store, even if other settings are invalid."""
    return (conf.get_for_checks().journal or conf.JournalOptions()).read_budgets


def _choose_retention(
    path: str, requested: Retention | None, stored: Retention, now_ms: int
) -> tuple[Retention, RetentionPolicy]:
    """Return the period for the new manifest, and the policy to prune by.

    By default, no job is deleted before its owner would delete it.
    """
    if requested:
        return requested, from_manifest_period(requested, now_ms=now_ms)
    try:
        config = conf.get()
    except ConfigurationError:
        return INFINITY, RetentionPolicy()
    policy, period = registry.add_retention(config.retention_policy), stored
    configured = to_manifest_period(policy)
    if config.journal and (stored.milliseconds or math.inf) <= (configured.milliseconds or math.inf):
        if Path(path) == JournalDirectory(Path(config.journal.directory)).store:
            return configured, policy
        period = configured
    return period, from_manifest_period(period, now_ms=now_ms, keeps_problems=policy.keeps_problems)


def _absolute(path: str, name: str) -> str:
    """Return an absolute path. Reject an empty one, which usually comes from an unset shell variable."""
    if not path or "\x00" in path:
        raise CommandError(f"{name} must be a valid, non-empty path.", returncode=EXIT_USAGE)
    return os.path.abspath(path)


def _describe_leftovers(error: JournalError, options: dict[str, Any]) -> str:
    """Return a sentence that lists the files left by a failed copy or salvage. They are never reused."""
    destination = options.get("destination")
    if not destination or error.kind == "argument":
        return ""
    parent, name = os.path.split(os.path.abspath(destination))
    leftovers = [name] if os.path.lexists(destination) else []
    with suppress(OSError):
        leftovers += sorted(entry for entry in os.listdir(parent) if entry.startswith(f".{name}.tay-copy-"))
    if not leftovers:
        return ""
    catalog = options.get("catalog")
    leftovers = [os.path.join(parent, entry) for entry in leftovers]
    leftovers += [os.path.abspath(catalog)] if catalog and os.path.lexists(catalog) else []
    paths = " and ".join(leftovers)
    return f" Remove the incomplete output before trying again: {paths}"


def _unhex(chunks: Iterator[str]) -> bytes:
    """Decode hexadecimal text, up to the size of a sealed segment, which is the largest structure."""
    data, odd = bytearray(), ""
    for index, chunk in enumerate(chunks):
        text = chunk if index else clean(chunk).lower().removeprefix("0x").removeprefix("\\x")
        digits = odd + "".join(text.split())
        odd = digits[-1] if len(digits) % 2 else ""
        data += bytes.fromhex(digits[: len(digits) - len(odd)])
        if len(data) > MAX_SEALED_BYTES:
            raise ValueError(f"the data exceeds the maximum segment size of {MAX_SEALED_BYTES:,} bytes.")
    data += bytes.fromhex(odd)
    return bytes(data)


def _add_durability(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--durability",
        choices=["sync", "write"],
        help="Whether to flush writes to disk (sync) or not (write, for development only). Defaults to the "
        "journal's setting inside its directory, and to sync elsewhere.",
    )
    parser.add_argument(
        "--validated-filesystem",
        action="store_true",
        help="Allow a temporary directory, or a file system other than ext4, XFS or Btrfs. Use it only if fsync "
        "is reliable there.",
    )


def _parse_retention(text: str) -> Retention:
    if clean(text).lower() == "infinity":
        return INFINITY
    hours, rest = 0, timedelta()
    with suppress(ParseError):
        hours, rest = divmod(parse_duration(text, unit=_HOUR), _HOUR)
    if rest or not 1 <= hours <= MAX_HOURS:
        raise argparse.ArgumentTypeError(
            f"must be a whole number of hours from 1 to {MAX_HOURS}, or infinity"
        )
    return Retention(unit="hours", amount=hours)


def _now_ms() -> int:
    return time.time_ns() // 1_000_000
