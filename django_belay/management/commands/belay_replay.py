from __future__ import annotations

import json
import sys
from typing import Any

from django.core.management.base import CommandParser

from django_belay import client
from django_belay._api import discovery
from django_belay.engine.durable.replay import Replay, display_text, replay_to_json
from django_belay.management import arguments, output

EXIT_MISMATCH = 3
#: The number of step names on a line of the text report. The JSON report has all of them.
MAX_NAMES = 20


class Command(output.PrintingCommand):
    help = (
        "Replays a job's current code against its step history, without recording anything. Reports whether "
        "the code returns, raises or reaches an unrecorded step. Exits with status 3 if the code does not "
        "match the history."
    )

    def add_arguments(self, parser: CommandParser) -> None:
        parser.add_argument("id", type=arguments.job_id, help="The ID of the job to replay.")
        output.add_format(parser, jsonl=False)

    def run(self, options: dict[str, Any]) -> None:
        discovery.import_request_code()
        replay = client.replay(options["id"])
        if self.format == "json":
            self.stdout.write(
                json.dumps(json.loads(output.dump(replay_to_json(replay))), indent=2, ensure_ascii=False)
            )
        else:
            for line in _format_report(replay):
                self.stdout.write(line)
        if not replay.agrees:
            sys.exit(EXIT_MISMATCH)


def _format_report(replay: Replay) -> list[str]:
    lines = [f"Job {replay.job_id} ({output.printable(replay.kind)}), {replay.state}"]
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
