from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import asdict
from typing import Any

from django.core.management.base import CommandError, CommandParser
from django.forms import BaseForm, BooleanField, Field, MultiValueField, MultiWidget
from django.http import QueryDict

from django_belay import approvals
from django_belay.exceptions import ConfigurationError
from django_belay.management import arguments, output
from django_belay.parsing import clean, hint_for, parse_boolean


def _parse_fields(texts: Sequence[str], approval: approvals.PendingApproval) -> QueryDict:
    """Return form data. A form would ignore an unknown name or a repeated value, and read "no" as true."""
    form = approval.get_form()
    data, fields = QueryDict(mutable=True), _get_fields(form)
    for text in texts:
        name, separator, value = map(clean, text.partition("="))
        if not separator:
            raise CommandError(f"--field must be NAME=VALUE, got {text!r}.")
        field = fields.get(name)
        # The parts of a MultiValueField are named like "when_0".
        if field is None and not isinstance(fields.get(name.rpartition("_")[0]), MultiValueField):
            hint = f" {hint_for(name, fields)}" if fields else ""
            raise CommandError(f"The request has no field {name!r}.{hint}")
        if name in data and not (field and getattr(field.widget, "allow_multiple_selected", False)):
            raise CommandError(f"The field {name!r} takes one value, but was given more than once.")
        if isinstance(field, BooleanField) and value:
            value = str(arguments.parse(f"field {name!r}", parse_boolean, value)).lower()
        data.appendlist(name, value if getattr(field, "strip", True) else text.partition("=")[2])
    for name, value in _list_prefilled(form, approval.initial):
        data.setlistdefault(name, value if isinstance(value, list) else [value])
    return data


def _list_prefilled(form: BaseForm, names: Collection[str]) -> Iterator[tuple[str, Any]]:
    """Yield the name and value of each prefilled input, as a browser would submit it."""
    for bound in (bound for bound in form if bound.name in names):
        if isinstance(widget := bound.field.widget, MultiWidget):
            for index, part in enumerate(widget.decompress(bound.value()) or ()):
                yield f"{bound.html_name}_{index}", part
        else:
            yield bound.html_name, bound.value()


def _get_fields(form: BaseForm) -> dict[str, Field]:
    return {bound.html_name: bound.field for bound in form}


def _get_field_names(approval: approvals.PendingApproval) -> list[str] | None:
    """Return the names that ``--field`` accepts, or ``None`` if this process has not loaded the form."""
    try:
        return list(_get_fields(approval.get_form()))
    except ConfigurationError:
        return None


def _describe_fields(approval: approvals.PendingApproval) -> str | None:
    names, initial = _get_field_names(approval) or (), approval.initial
    return ", ".join(f"{name}={initial[name]}" if name in initial else name for name in names) or None


class Command(output.PrintingCommand):
    help = "Lists, approves and rejects pending approval requests."

    def add_arguments(self, parser: CommandParser) -> None:
        actions = parser.add_subparsers(dest="action", required=True)
        list_parser = actions.add_parser("list", help="List pending requests.")
        list_parser.add_argument(
            "id", type=arguments.job_id, nargs="?", help="A job ID. Defaults to all awaiting jobs."
        )
        output.add_format(list_parser)
        for name in ("approve", "reject"):
            action = actions.add_parser(name, help=f"{name.capitalize()} a request and wake its job.")
            action.add_argument("id", type=arguments.job_id, help="The job's ID.")
            action.add_argument("--by", type=clean, required=True, help="The name of the person who decides.")
            action.add_argument(
                "--request",
                type=arguments.name,
                help="The request's ID. Required if the job has made several requests or has continued.",
            )
            action.add_argument("--comment", default="", help="A comment for the job.")
            action.add_argument(
                "--field",
                action="append",
                metavar="NAME=VALUE",
                help="A value for the form, which replaces a prefilled one. Can be repeated.",
            )

    def _list(self, options: dict[str, Any]) -> None:
        self.write_items(
            "approvals",
            approvals.pending(options["id"]),
            as_json=lambda item: {**asdict(item), "fields": _get_field_names(item)},
            columns=("job", "request", "deadline", "form", "fields", "prompt"),
            row=lambda item: (
                item.job_id, item.id, item.deadline, item.form_name,
                _describe_fields(item), item.prompt,
            ),
        )  # fmt: skip

    def _approve(self, options: dict[str, Any]) -> None:
        self._answer(options, approvals.approve)
        self.stdout.write("Approved.")

    def _reject(self, options: dict[str, Any]) -> None:
        self._answer(options, approvals.reject)
        self.stdout.write("Rejected.")

    def _answer(self, options: dict[str, Any], answer: Callable[..., object]) -> None:
        job_id, request_id, data = options["id"], options["request"], None
        requests = [item for item in approvals.pending(job_id) if request_id in (None, item.id)]
        if len(requests) == 1:
            if options["field"] or answer is approvals.approve:
                data = _parse_fields(options["field"] or (), requests[0])
        elif options["field"]:
            which = "several pending requests" if requests else "no pending approval request"
            name = "" if request_id is None else f" {request_id!r}"
            hint = f" Choose from {', '.join(item.id for item in requests)}." if requests else ""
            raise CommandError(output.printable(f"Job {options['id']} has {which}{name}.{hint}"))
        answer(job_id, by=options["by"], data=data, comment=options["comment"], request_id=request_id)
