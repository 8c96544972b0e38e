from typing import Any

from django.core.management.base import CommandParser

from django_belay import client
from django_belay.management import arguments, output
from django_belay.management.commands.belay_signal import add_payload, deliver


class Command(output.PrintingCommand):
    help = (
        "Sends a job a value that it can read with ctx.steering(). The value is kept until it is replaced, "
        "or removed with \"belay_signal clear ID '$steer'\"."
    )

    def add_arguments(self, parser: CommandParser) -> None:
        parser.add_argument("id", type=arguments.job_id, help="The ID of the job.")
        add_payload(parser)
        output.add_format(parser)

    def run(self, options: dict[str, Any]) -> None:
        deliver(
            self, options, lambda payload: client.steer(options["id"], payload), "Steering payload stored."
        )
