import sys
from typing import Any

from django.core.management.base import BaseCommand, CommandParser

from django_belay._compat.django import get_manage_command
from django_belay.management.reloader import MANAGE, Reloader, Service


class Command(BaseCommand):
    help = "Starts the development server and a worker, which both restart when the code changes. Ctrl-C stops both."
    requires_system_checks = []  # The server and the worker run their own.

    def add_arguments(self, parser: CommandParser) -> None:
        parser.add_argument(
            "args", nargs="*", metavar="ARGUMENT", help="Arguments and options for runserver."
        )

    def run_from_argv(self, argv: list[str]) -> None:
        # Only the project's runserver knows which options it has.
        super().run_from_argv(argv if {"-h", "--help"} & set(argv) else [*argv[:2], "--", *argv[2:]])

    def handle(self, *args: str, **options: Any) -> None:
        manage = get_manage_command("belay_runserver") if "belay_runserver" in sys.argv else MANAGE
        server = Service([*manage, "runserver", *args], is_server=True)
        worker = Service([*MANAGE, "belay_worker"])
        if code := Reloader(server, worker, log=lambda text: self.stderr.write(text, str)).run():
            sys.exit(code)
