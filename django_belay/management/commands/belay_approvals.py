from __future__ import annotations

from dataclasses import asdict
from typing import Any

from django.core.management.base import CommandError, CommandParser
from django.forms import BaseForm, BooleanField, Form, MultiValueField
from django.http import QueryDict

from django_belay import approvals
from django_belay.management import output
from django_belay.management.output import PrintingCommand

_BOOLEANS = {
    **dict.fromkeys(("true", "yes", "y", "on", "1"), "true"),
    **dict.fromkeys(("false", "no", "n", "off", "0"), "false"),
    "": "",
}


def _parse_field(text: str, form: type[BaseForm]) -> tuple[str, str]:
    """Return a form field's name and value. A form would ignore an unknown name and read "no" as true."""
    name, separator, value = text.partition("=")
    if not separator:
        raise CommandError(f"--field must be NAME=VALUE, got {text!r}.")
    fields = {bound.html_name: bound.field for bound in form()}
    # The parts of a MultiValueField are named like "when_0".
    if name not in fields and not isinstance(fields.get(name.rpartition("_")[0]), MultiValueField):
        choices = f" Choose from {', '.join(fields)}." if fields else ""
        raise CommandError(f"The request has no field {name!r}.{choices}")
    if not isinstance(fields.get(name), BooleanField):
        return name, value
    if (boolean := _BOOLEANS.get(value.strip().lower())) is None:
        raise CommandError(f"The field {name!r} must be true or false, got {value!r}.")
    return name, boolean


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
        requests = [
            item for item in approvals.pending(options["id"]) if options["request"] in (None, item.id)
        ]
        if len(requests) == 1:  # Otherwise, approve() and reject() explain what is wrong.
            for field in options["field"] or ():
                data.appendlist(*_parse_field(field, requests[0].form or Form))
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
