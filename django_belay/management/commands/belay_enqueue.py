from __future__ import annotations

import sys
from datetime import timedelta
from typing import Any

from django.core.management.base import CommandParser

from django_belay import client
from django_belay.management import output
from django_belay.management.output import PrintingCommand


class Command(PrintingCommand):
    help = "Enqueues a job and prints its id and state."

    def add_arguments(self, parser: CommandParser) -> None:
        parser.add_argument("kind", help="The kind of the job, such as shop.send_receipt.")
        parser.add_argument(
            "--input",
            default="{}",
            metavar="JSON",
            help="The job's arguments as a JSON object. Use - to read standard input.",
        )
        output.add_job_options(parser)
        parser.add_argument(
            "--unique", metavar="KEY", help="Do not enqueue the job if an unfinished job has this unique key."
        )
        parser.add_argument(
            "--run-after",
            metavar="WHEN",
            help="When the job is due: a delay (seconds, +90m, +2h, +7d), a date or an ISO 8601 timestamp.",
        )
        parser.add_argument("--foreign", action="store_true", help="Allow an unregistered job kind.")
        output.add_format(parser)

    def handle(self, *args: Any, **options: Any) -> None:
        text = sys.stdin.read() if options["input"] == "-" else options["input"]
        with output.command_errors():
            job = client.enqueue_job(
                options["kind"],
                output.parse_object("--input", text),
                foreign=options["foreign"],
                **_job_options(options),
            )
        if options["format"] == "text":
            self.stdout.write(f"{job.id} {job.state}{' duplicate' if job.duplicate else ''}")
        else:
            self.stdout.write(output.dump({"id": job.id, "state": job.state, "duplicate": job.duplicate}))


def _job_options(options: dict[str, Any]) -> dict[str, Any]:
    names = ("queue", "priority", "max_attempts", "unique")
    job_options = {name: options[name] for name in names if options[name] is not None}
    if options["meta"] is not None:
        job_options["meta"] = output.parse_object("--meta", options["meta"])
    if options["run_after"] is not None:
        job_options["run_after"] = _parse_run_after(options["run_after"])
    return job_options


def _parse_run_after(text: str) -> Any:
    if text.isascii() and text.isdigit() and len(text) <= 9:
        return timedelta(seconds=int(text))
    return output.parse_timestamp("--run-after", text)
