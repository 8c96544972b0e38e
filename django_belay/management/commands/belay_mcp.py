from typing import Any

from django.apps import apps
from django.core.management.base import CommandError, CommandParser

from django_belay.management import arguments, protocol_output

ACTIONS = ("retry", "cancel", "signal", "steer")


class Command(arguments.ParsingCommand):
    help = (
        "Runs a Model Context Protocol server on standard input and output, so that an AI assistant can "
        "inspect jobs with the permissions of a Django user. Requires the mcp extra."
    )

    def add_arguments(self, parser: CommandParser) -> None:
        parser.add_argument(
            "--user", required=True, type=arguments.name, help="The username that the server acts as."
        )
        arguments.add_list(
            parser, "--allow", choices=ACTIONS, help="An action to enable. By default, the server only reads."
        )

    def run_from_argv(self, argv: list[str]) -> None:
        protocol_output.reserve()
        super().run_from_argv(argv)

    def handle(self, *args: Any, **options: Any) -> None:
        try:
            from mcp.server.mcpserver.exceptions import ToolError

            from django_belay.management.mcp_server import Tools, build_server
        except ModuleNotFoundError as error:
            raise CommandError(f'{error}. Install "django-belay[mcp]" to use this command.') from error
        username, allowed = options["user"], options["allow"] or ()
        if allowed and not apps.is_installed("django.contrib.admin"):
            raise CommandError(
                "--allow requires django.contrib.admin, whose log records the actions. Add it to INSTALLED_APPS."
            )
        if not apps.is_installed("django.contrib.auth"):
            raise CommandError("This command requires django.contrib.auth. Add it to INSTALLED_APPS.")
        tools = Tools(username)
        try:
            for permission in ("view_job", *(tools.get_actions()[name][1] for name in allowed)):
                tools.require(permission)
        except ToolError as error:
            raise CommandError(str(error)) from None
        server = build_server(username, allowed)
        with protocol_output.serving():
            server.run()
