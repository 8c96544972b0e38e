"""``manage.py belay_enqueue``: enqueue one job by its kind."""

from __future__ import annotations

import sys
from datetime import timedelta
from typing import Any

from django.core.management.base import CommandParser

from django_belay import client
from django_belay.management import output
from django_belay.management.output import PrintingCommand


class Command(PrintingCommand):
    """Enqueues a job; its input is checked as in a call."""

    help = "Enqueue one job by its kind and print its id."

    def add_arguments(self, parser: CommandParser) -> None:
        parser.add_argument("kind")
        parser.add_argument(
            "--input", default="{}", metavar="JSON", help="A JSON object; '-' reads standard input."
        )
        parser.add_argument("--queue")
        parser.add_argument("--priority", type=int, help="Lower runs first.")
        parser.add_argument("--max-attempts", type=int)
        parser.add_argument(
            "--unique", metavar="KEY", help="Enqueue nothing while a job with this key has not ended."
        )
        parser.add_argument(
            "--run-after",
            metavar="WHEN",
            help="Seconds from now, +90m, +2h, +7d, 2026-05-01 or an ISO instant.",
        )
        parser.add_argument("--meta", metavar="JSON")
        parser.add_argument("--foreign", action="store_true", help="Take a kind that no app here registers.")
        output.add_format(parser)

    def handle(self, *args: Any, **options: Any) -> None:
        text = sys.stdin.read() if options["input"] == "-" else options["input"]
        with output.command_errors():
            job = client.enqueue_job(
                options["kind"],
                output.parse_object("--input", text),
                foreign=options["foreign"],
                **_chosen(options),
            )
        if options["format"] == "text":
            self.stdout.write(f"{job.id} {job.state}{' duplicate' if job.duplicate else ''}")
        else:
            self.stdout.write(output.dump({"id": job.id, "state": job.state, "duplicate": job.duplicate}))


def _chosen(options: dict[str, Any]) -> dict[str, Any]:
    names = ("queue", "priority", "max_attempts", "unique")
    chosen = {name: options[name] for name in names if options[name] is not None}
    if options["meta"] is not None:
        chosen["meta"] = output.parse_object("--meta", options["meta"])
    if options["run_after"] is not None:
        chosen["run_after"] = _instant(options["run_after"])
    return chosen


def _instant(text: str) -> Any:
    if text.isascii() and text.isdigit() and len(text) <= 9:
        return timedelta(seconds=int(text))
    return output.parse_instant("--run-after", text)
