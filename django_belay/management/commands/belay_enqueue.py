from datetime import timedelta
from typing import Any

from django.core.management.base import CommandParser

from django_belay import client
from django_belay.contract.state import format_state
from django_belay.management import arguments, job_options, output


class Command(output.PrintingCommand):
    help = "Enqueues a job and prints its id and state."

    def add_arguments(self, parser: CommandParser) -> None:
        parser.add_argument(
            "kind", type=arguments.name, help="The kind of the job, such as shop.send_receipt."
        )
        job_options.add_job_options(parser)
        parser.add_argument(
            "--run-after",
            metavar="WHEN",
            help="When the job is due: a delay (seconds, 90m, 2h, 7d), a date or an ISO 8601 timestamp.",
        )
        parser.add_argument(
            "--debounce",
            type=arguments.seconds,
            metavar="DELAY",
            help="Share one job with other calls of the same key, and start it after this delay.",
        )
        parser.add_argument("--foreign", action="store_true", help="Allow an unregistered job kind.")
        output.add_format(parser)

    def run(self, options: dict[str, Any]) -> None:
        input = job_options.get_input(options)
        overrides = job_options.get_job_options(self.stderr, options)
        if options["run_after"] is not None:
            overrides["run_after"] = arguments.get_timestamp(
                "--run-after", options["run_after"], unit=timedelta(seconds=1)
            )
        job = client.enqueue_job(options["kind"], input, foreign=options["foreign"], **overrides)
        text = f"{job.id} {format_state(job.state)}{' duplicate' if job.duplicate else ''}"
        self.write(text, {"id": job.id, "state": job.state, "duplicate": job.duplicate})
