"""A schedule, field by field, as :func:`django_belay.schedules.put` takes it."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any, Final
from zoneinfo import available_timezones

from django import forms
from django.http import HttpRequest
from django.utils.translation import gettext
from django.utils.translation import gettext_lazy as _

from django_belay import queues, schedules
from django_belay._options import INT4
from django_belay.contract.cron import find_zone, parse_schedule
from django_belay.contract.cron.due import CATCH_UP
from django_belay.contract.encryption import is_encrypted
from django_belay.exceptions import BelayError, InvalidInput, PayloadTooLarge
from django_belay.registry import registry
from django_belay.schedules import Schedule

from .actions.forms import JSONText, Offering
from .base import may
from .urls import NAMELESS

_CATCH_UP: Final = {
    "latest": _("run the newest of them"),
    "all": _("run all of them"),
    "none": _("run none of them"),
}


class CronForm(forms.Form):
    """A schedule that is new, or one that is changed.

    Args:
        schedule: How it stands; ``None`` for a new one.

    What the user may not see of it, and what is encrypted, is not in the form and stays as it is unless it is
    written anew.
    """

    name = forms.CharField(label=_("Name"), widget=forms.TextInput(attrs={"class": "vTextField"}))
    expression = forms.CharField(
        label=_("Expression"),
        help_text=_(
            "Minute, hour, day of the month, month, day of the week: 0 8 * * 1-5 is eight o'clock from Monday to "
            "Friday. Or @hourly, @daily, @weekly, @monthly, @yearly."
        ),
    )
    timezone = forms.CharField(
        label=_("Time zone"), required=False, widget=Offering(), help_text=_("UTC if left empty.")
    )
    kind = forms.ChoiceField(label=_("Job"), help_text=_("In parentheses stands what its input holds."))
    input = JSONText(label=_("Input"), required=False, help_text=_("A JSON object of the job's arguments."))
    catch_up = forms.ChoiceField(
        label=_("Missed runs"),
        choices=[(name, _CATCH_UP[name]) for name in CATCH_UP],
        help_text=_("When no worker was there at the time."),
    )
    queue = forms.CharField(label=_("Queue"), required=False, widget=Offering())
    priority = forms.IntegerField(label=_("Priority"), required=False, min_value=-INT4 - 1, max_value=INT4)
    max_attempts = forms.IntegerField(
        label=_("Most attempts"),
        required=False,
        min_value=1,
        max_value=INT4,
        help_text=_("Queue, priority and attempts are the job's own if left empty."),
    )
    partition_key = forms.CharField(label=_("Partition key"), required=False)
    meta = JSONText(label=_("Meta"), required=False)

    options = ("queue", "priority", "max_attempts", "partition_key", "meta")

    def __init__(self, data: Any = None, *, request: HttpRequest, schedule: Schedule | None = None) -> None:
        self.schedule = schedule
        self.kept = {} if schedule is None else dict(_hidden(request, schedule))
        super().__init__(data, initial=None if schedule is None else _initial(schedule, self.kept))
        if schedule is not None:
            del self.fields["name"]
        self.fields["kind"].choices = [("", "—"), *_kinds()]  # type: ignore[attr-defined]
        self.fields["timezone"].widget.offers = sorted(available_timezones())
        self.fields["queue"].widget.offers = [queue.name for queue in queues.list()]
        for name in self.kept:
            self.fields[name].help_text = _("Not shown here. Left empty it stays as it is.")

    def clean_name(self) -> str:
        """A name that is free: a new schedule must not take the place of another."""
        name: str = self.cleaned_data["name"]
        if name in NAMELESS:
            raise forms.ValidationError(_("No page can have this name."))
        if name in {schedule.name for schedule in schedules.list()}:
            raise forms.ValidationError(_("There is a schedule of this name already."))
        return name

    def clean_expression(self) -> str:
        """One that is understood."""
        expression: str = self.cleaned_data["expression"]
        try:
            parse_schedule(expression)
        except BelayError as error:
            raise forms.ValidationError(str(error)) from error
        return expression

    def clean_timezone(self) -> str:
        """A zone that is known here; UTC is named, since a row without a zone keeps that of the settings."""
        zone: str = self.cleaned_data["timezone"] or "UTC"
        try:
            find_zone(zone)
        except BelayError as error:
            raise forms.ValidationError(str(error)) from error
        return zone

    def clean(self) -> dict[str, Any]:
        """All of it as the client would take it."""
        given = super().clean() or {}
        if not self.errors and self._hands_on(given):
            self.add_error("input", self.fields["input"].error_messages["required"])
        if not self.errors:
            try:
                schedules.check(**self.entry())
            except (InvalidInput, PayloadTooLarge) as error:
                self.add_error("input", str(error))
            except BelayError as error:
                self.add_error(None, str(error))
        return given

    def _hands_on(self, given: Mapping[str, Any]) -> bool:
        """Whether another job would get the input that is not shown: nobody could tell that it does not fit."""
        is_kept = "input" in self.kept and given["input"] is None
        return is_kept and given["kind"] != self.initial["kind"]

    def entry(self) -> dict[str, Any]:
        """What ``schedules.put`` takes."""
        given = self.cleaned_data
        name = given["name"] if self.schedule is None else self.schedule.name
        options = {key: self._value(key) for key in self.options}
        return {
            "name": name,
            "expression": given["expression"],
            "kind": given["kind"],
            "input": self._value("input") or {},
            "timezone": given["timezone"],
            "catch_up": given["catch_up"],
            **{key: value for key, value in options.items() if value not in (None, "")},
        }

    def _value(self, name: str) -> Any:
        value = self.cleaned_data[name]
        return self.kept[name] if value is None and name in self.kept else value


def _kinds() -> Iterator[tuple[str, str]]:
    """Kinds that can be scheduled, with what their inputs hold."""
    for definition in sorted(registry, key=lambda one: one.kind):
        try:
            yield definition.kind, f"{definition.kind} ({definition.codec.describe_arguments()})"
        except BelayError as error:  # an annotation that cannot be resolved
            yield definition.kind, f"{definition.kind} ({error})"


def _initial(schedule: Schedule, kept: Mapping[str, Any]) -> dict[str, Any]:
    options = schedule.options if isinstance(schedule.options, Mapping) else {}
    definition = registry.find(schedule.kind)  # the row may hold an alias
    found = {
        "expression": schedule.expression,
        "timezone": schedule.timezone,
        "kind": schedule.kind if definition is None else definition.kind,
        "input": schedule.input,
        "catch_up": schedule.catch_up,
        **{name: options.get(name) for name in CronForm.options},
    }
    return {name: value for name, value in found.items() if name not in kept}


def _hidden(request: HttpRequest, schedule: Schedule) -> Iterator[tuple[str, Any]]:
    """What of a schedule is not to be shown."""
    with_payloads = may(request, "view_job_payload")
    if not with_payloads or is_encrypted(schedule.input):
        yield "input", schedule.input
    if not with_payloads and isinstance(schedule.options, Mapping) and "meta" in schedule.options:
        yield "meta", schedule.options["meta"]


def explain(schedule: Schedule) -> str:
    """Why a schedule cannot be changed here, where that is so."""
    if schedule.is_registered:
        return ""
    return gettext(
        "Its job is not registered in this project: another program runs it. Choose a job of this project, "
        "or leave it as it is."
    )
