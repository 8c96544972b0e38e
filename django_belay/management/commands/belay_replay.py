import json
import sys
import time
from collections.abc import Iterable
from contextlib import redirect_stdout
from typing import Any

from django.core.management.base import CommandError, CommandParser

from django_belay import client, parsing
from django_belay.contract.state import format_state
from django_belay.engine.execution.replay import replay_to_json
from django_belay.engine.replay_report import Replay, display_text
from django_belay.engine.telemetry import format_count
from django_belay.exceptions import ReplayFailed
from django_belay.management import arguments, output
from django_belay.management.release_check import ReleaseCheck, format_failure, format_ids
from django_belay.registry import registry

EXIT_MISMATCH = 3
#: The number of step names on a line of the text report. The JSON report has all of them.
MAX_NAMES = 20
PROGRESS_INTERVAL_S = 5.0
NOTICE = (
    "Replaying unfinished jobs. Their code outside steps runs: its database writes are rolled back, but its "
    "requests to other services are sent."
)


class Command(output.PrintingCommand):
    help = (
        "Replays the current code against the step history of one job, or of all unfinished jobs, without "
        "recording anything. Code outside steps really runs. Also checks that the code can still call the "
        "stored compensations of unfinished jobs and cleanups. Exits with status 3 if the code does not match "
        "a history, or with status 1 if an error in django_belay or the storage kept a job from being checked."
    )

    def add_arguments(self, parser: CommandParser) -> None:
        parser.add_argument("id", nargs="?", type=arguments.job_id, help="The ID of the job to replay.")
        parser.add_argument(
            "--unfinished",
            action="store_true",
            help="Replay every unfinished job that has recorded steps, and group the differences.",
        )
        arguments.add_list(parser, "--kind", help="With --unfinished, only jobs of this kind.")
        parser.add_argument(
            "--format",
            choices=("text", "json", "ids"),
            default="text",
            help="The output format. Defaults to text. ids prints only the ID of each job that does not match, "
            "one per line, to pass to belay_jobs.",
        )

    def run(self, options: dict[str, Any]) -> None:
        if (options["id"] is None) != options["unfinished"]:
            raise CommandError("Specify either a job ID or --unfinished.")
        if options["kind"] and not options["unfinished"]:
            raise CommandError("--kind requires --unfinished.")
        # Another command would take a number that a job prints for an ID.
        with redirect_stdout(sys.stderr if self.format == "ids" else sys.stdout):
            if options["unfinished"]:
                agrees = self._check_release(options["kind"])
            else:
                agrees = self._check_job(options["id"])
        if not agrees:
            sys.exit(EXIT_MISMATCH)

    def _check_job(self, job_id: int) -> bool:
        try:
            replay = client.replay(job_id)
        except ReplayFailed as failure:
            self._write_trace(format_failure(failure))
            raise
        ids = [] if replay.agrees else [replay.job_id]
        self._write_report(_format_report(replay), replay_to_json(replay), ids)
        return replay.agrees

    def _check_release(self, texts: list[str] | None) -> bool:
        check = ReleaseCheck()  # This imports the modules that define the kinds.
        kinds, reported_at = _get_kinds(texts), time.monotonic()

        def report_progress() -> None:
            nonlocal reported_at
            if time.monotonic() - reported_at >= PROGRESS_INTERVAL_S:
                reported_at = time.monotonic()
                counts = f"{check.replayed:,} replayed, {check.mismatched:,} mismatched"
                self.stderr.write(f"So far: {counts}, {check.skipped.total():,} skipped.", str)

        self.stderr.write(NOTICE, str)
        check.run(kinds, report_progress)
        data = {
            "agrees": not (check.mismatched or check.unchecked),
            "replayed": check.replayed,
            "mismatched": check.mismatched,
            "skipped": dict(check.skipped),
            "unchecked": check.unchecked,
            "groups": [group.as_json() for group in check.groups],
        }
        self._write_report(_format_check(check), data, (pk for group in check.groups for pk in group.ids))
        if check.unchecked:
            self._write_trace(check.trace)
            ids = format_ids(check.unchecked)
            raise CommandError(
                f"Could not check {format_count(len(check.unchecked), 'job')} ({ids}) because of an error in "
                "django_belay or the storage backend. The first traceback is above.",
                returncode=EXIT_MISMATCH if check.mismatched else 1,
            )
        return not check.mismatched

    def _write_trace(self, trace: str) -> None:
        for line in trace.rstrip().splitlines():
            self.stderr.write(output.printable(line), str)

    def _write_report(self, lines: list[str], data: object, ids: Iterable[int]) -> None:
        if self.format == "ids":
            lines = list(map(str, ids))
        elif self.format == "json":
            lines = [json.dumps(json.loads(output.dump(data)), indent=2, ensure_ascii=False)]
        for line in lines:
            self.stdout.write(line)


def _get_kinds(texts: list[str] | None) -> list[str]:
    """Return the kinds with their aliases. Reject an unknown one, because a misspelled check would pass."""
    kinds = []
    for kind in arguments.get_filter("kind", texts):
        if definition := registry.find(kind):
            kinds += [definition.kind, *definition.aliases]
        elif client.list_jobs(kind=kind, limit=1):
            kinds.append(kind)
        else:
            hint = parsing.hint_for(kind, [one.kind for one in registry], "Check the spelling.")
            raise CommandError(output.printable(f"Unknown job kind {kind!r}. {hint}"))
    return list(dict.fromkeys(kinds))


def _format_check(check: ReleaseCheck) -> list[str]:
    lines = []
    for group in check.groups:
        ids = format_ids(group.ids)
        lines.append(f"{output.printable(group.kind)}: {format_count(group.count, 'job')} ({ids})")
        lines.append(f"  {output.printable(group.difference)}")
    if any(group.count > len(group.examples) for group in check.groups):
        lines.append("To list every ID, use --format ids.")
    lines += [f"Skipped {format_count(count, 'job')}: {reason}." for reason, count in check.skipped.items()]
    if check.mismatched:
        lines.append(f"The code does not match {check.mismatched} of {format_count(check.replayed, 'job')}.")
    elif check.replayed:
        lines.append(f"The code matches {format_count(check.replayed, 'job')}.")
    elif not check.unchecked:
        lines.append("There are no jobs to replay.")
    return lines


def _format_report(replay: Replay) -> list[str]:
    lines = [f"Job {replay.job_id} ({output.printable(replay.kind)}), {format_state(replay.state)}"]
    lines.append(f"  read     {_join_names(replay.read) or 'no steps'}")
    lines.append(f"  {replay.ending:<8} {_format_outcome(replay)}")
    if replay.unread:
        lines.append(f"  unread   {_join_names(replay.unread)}: recorded, but not used by the current code")
    if replay.out_of_order:
        recorded, read = map(output.printable, replay.out_of_order)
        note = "" if replay.is_ordered else " (allowed, because async steps can finish in any order)"
        lines.append(f"  order    the history has {recorded} where the current code reads {read}{note}")
    if replay.repeated:
        lines.append(f"  repeated {_join_names(replay.repeated)}: called more than once in the same attempt")
    if replay.misfit:
        lines.append(
            f"  outcome  {display_text(replay.misfit)}, but the current code has a different outcome"
        )
    lines += [f"  diverged {output.printable(text)}" for text in replay.divergences]
    lines.append(f"The code {'matches' if replay.agrees else 'does not match'} the step history.")
    if replay.trace:
        lines += ["", *map(output.printable, replay.trace.rstrip().splitlines())]
    return lines


def _format_outcome(replay: Replay) -> str:
    if replay.blocked is not None:
        return f"at {output.printable(str(replay.blocked))}"
    if replay.error is not None:
        return output.printable(replay.error)
    value = output.printable(replay.value)
    if replay.matches is None:
        return value
    return f"{value}, {'as recorded' if replay.matches else 'which differs from the recorded result'}"


def _join_names(names: list[str]) -> str:
    if len(names) > MAX_NAMES:
        half = MAX_NAMES // 2
        names = [*names[:half], f"({len(names) - MAX_NAMES:,} more with --format json)", *names[-half:]]
    return ", ".join(map(output.printable, names))
