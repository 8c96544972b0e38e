from __future__ import annotations

from dataclasses import asdict
from typing import Any

from django.core.management.base import CommandError, CommandParser
from django.http import QueryDict

from django_belay import approvals
from django_belay.management import output
from django_belay.management.output import PrintingCommand


class Command(PrintingCommand):
    help = "Lists, approves and rejects pending approval requests."

    def add_arguments(self, parser: CommandParser) -> None:
        actions = parser.add_subparsers(dest="action", required=True)
        list_parser = actions.add_parser("list", help="List pending requests.")
        list_parser.add_argument("id", type=int, nargs="?", help="A job ID. Defaults to all awaiting jobs.")
        output.add_format(list_parser)
        for name in ("approve", "reject"):
            action = actions.add_parser(name, help=f"{name.capitalize()} a request and wake its job.")
            action.add_argument("id", type=int, help="The job's ID.")
            action.add_argument("--by", required=True, help="The name of the person who decides.")
            action.add_argument("--request", help="The request's ID. Defaults to the only pending request.")
            action.add_argument("--comment", default="", help="A comment for the job.")
            action.add_argument(
                "--field",
                action="append",
                metavar="NAME=VALUE",
                help="A value for the form. Can be repeated.",
            )

    def handle(self, *args: Any, **options: Any) -> None:
        with output.command_errors():
            if options["action"] == "list":
                self._list(options)
            else:
                self._answer(options)

    def _list(self, options: dict[str, Any]) -> None:
        output.write_items(
            self.stdout,
            options["format"],
            "approvals",
            approvals.pending(options["id"]),
            as_json=asdict,
            columns=("job", "request", "deadline", "form", "prompt"),
            row=lambda item: (item.job_id, item.id, item.deadline, item.form_name, item.prompt),
        )

    def _answer(self, options: dict[str, Any]) -> None:
        data = QueryDict(mutable=True)
        for field in options["field"] or ():
            if "=" not in field:
                raise CommandError(f"--field must be NAME=VALUE, got {field!r}.")
            data.appendlist(*field.split("=", 1))
        is_approval = options["action"] == "approve"
        answer = approvals.approve if is_approval else approvals.reject
        answer(
            options["id"],
            by=options["by"],
            data=data,
            comment=options["comment"],
            request_id=options["request"],
        )
        self.stdout.write("Approved." if is_approval else "Rejected.")
