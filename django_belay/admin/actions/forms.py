"""What an action on jobs asks for before it begins."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, Final, TypeAlias

from django import forms
from django.db.models import Count, Q
from django.forms.fields import InvalidJSONInput
from django.http import HttpRequest
from django.utils.html import format_html, format_html_join
from django.utils.safestring import SafeString
from django.utils.translation import gettext
from django.utils.translation import gettext_lazy as _

from django_belay import queues
from django_belay._api.control import MAX_TEXT, check_payload
from django_belay.admin.base import may
from django_belay.admin.job_query import ListedJobs, Span
from django_belay.contract.job import JSON
from django_belay.contract.names import STEER_SIGNAL, check_signal_key, is_reserved, job_scope
from django_belay.exceptions import EnqueueError
from django_belay.models import Job, Signal

#: What was given to an action; it travels as JSON in the page.
Given: TypeAlias = dict[str, Any]

#: Jobs that are looked through for names to offer, and names that are offered.
LOOKED_AT: Final = 1_000
OFFERED: Final = 20

_INT4: Final = 2**31


class NoForm(forms.Form):
    """Asks for nothing.

    Args:
        jobs: Those that the action can change.
    """

    def __init__(self, data: Any = None, *, request: HttpRequest, jobs: ListedJobs) -> None:
        super().__init__(data)
        self.request = request
        self.jobs = jobs

    def given(self) -> Given:
        """The answers, once the form is valid."""
        return dict(self.cleaned_data)


class Offering(forms.TextInput):
    """A text with a list of what it may well be."""

    offers: Iterable[str] = ()

    def render(self, name: str, value: Any, attrs: Any = None, renderer: Any = None) -> SafeString:
        """The field and its list."""
        list_id = f"{(attrs or {}).get('id', name)}_list"
        field = super().render(name, value, {**(attrs or {}), "list": list_id}, renderer)
        options = format_html_join("", '<option value="{}"></option>', ((offer,) for offer in self.offers))
        return format_html('{}<datalist id="{}">{}</datalist>', field, list_id, options)


class JSONText(forms.JSONField):
    """JSON, where an empty field means that there is none."""

    widget = forms.Textarea(attrs={"class": "vLargeTextField", "rows": 4, "spellcheck": "false"})

    def to_python(self, value: Any) -> Any:
        """The value; what Python does not read, such as 5,000 digits, is as invalid as what is no JSON."""
        try:
            return super().to_python(value)
        except (ValueError, RecursionError) as error:
            raise forms.ValidationError(self.error_messages["invalid"], code="invalid") from error

    def bound_data(self, data: Any, initial: Any) -> Any:
        """The text as it was typed."""
        return None if data is None else InvalidJSONInput(data)

    def prepare_value(self, value: Any) -> Any:
        """The text of the field."""
        return "" if value is None else super().prepare_value(value)


class CancelForm(NoForm):
    """Why."""

    reason = forms.CharField(
        label=_("Reason"),
        required=False,
        max_length=MAX_TEXT,
        help_text=_("Stands in the job's errors and in its history."),
        widget=forms.TextInput(attrs={"class": "vTextField"}),
    )


class PayloadForm(NoForm):
    """A payload, as JSON."""

    payload = JSONText(
        label=_("Payload"),
        required=False,
        help_text=_("JSON: a text stands in double quotes. Left empty it is null."),
    )

    def clean_payload(self) -> JSON:
        """As the client would take it."""
        payload: JSON = self.cleaned_data["payload"]
        try:
            check_payload(payload)
        except EnqueueError as error:
            raise forms.ValidationError(str(error)) from error
        return payload


class _Named(NoForm):
    """The name of a signal, offered from what is there."""

    name = forms.CharField(label=_("Name"), strip=False, widget=Offering(attrs={"class": "vTextField"}))

    nothing = _("There is none.")

    def __init__(self, data: Any = None, **options: Any) -> None:
        super().__init__(data, **options)
        found = self.names()
        field = self.fields["name"]
        field.widget.offers = found
        field.help_text = _listed(found) or self.nothing
        if len(found) == 1:
            field.initial = next(iter(found))

    def names(self) -> Mapping[str, int]:
        """Names, and for how many jobs."""
        raise NotImplementedError

    def clean_name(self) -> str:
        """A name that is no engine's."""
        name: str = self.cleaned_data["name"]
        try:
            check_signal_key("name", name)
        except EnqueueError as error:
            raise forms.ValidationError(str(error)) from error
        if is_reserved(name) and not self.is_ours(name):
            raise forms.ValidationError(_("Names that start with $ belong to the engine."))
        return name

    def is_ours(self, name: str) -> bool:
        """Whether a reserved name may be given here."""
        return False


class SignalForm(_Named, PayloadForm):
    """The signal to send; names that the jobs wait for are offered."""

    nothing = _("None of these jobs waits for a signal now.")
    field_order = ("name", "payload")

    def names(self) -> Mapping[str, int]:
        """What the jobs wait for."""
        waiting = self.jobs.of_groups(Q(state="awaiting"), lambda group: group.state == "awaiting")
        found = (
            Job.objects.filter(pk__in=waiting.look(Span(), LOOKED_AT).ids)
            .order_by()
            .values_list("await_name")
            .annotate(jobs=Count("pk"))
            .order_by("-jobs", "await_name")
        )
        return {name: jobs for name, jobs in found if name and not is_reserved(name)}


class ClearForm(_Named):
    """The signal to remove; those that are there are offered."""

    nothing = _("None of these jobs has a signal.")

    def names(self) -> Mapping[str, int]:
        """What is in the jobs' inboxes."""
        ids = self.jobs.look(Span(), LOOKED_AT).ids
        found = (
            Signal.objects.filter(scope__in=[job_scope(pk) for pk in ids])
            .order_by()
            .values_list("name")
            .annotate(jobs=Count("scope"))
            .order_by("-jobs", "name")
        )
        return {name: jobs for name, jobs in found if not is_reserved(name) or self.is_ours(name)}

    def is_ours(self, name: str) -> bool:
        """Guidance that no longer holds may be removed by whoever may give it."""
        return name == STEER_SIGNAL and may(self.request, "steer_job")


class MoveForm(NoForm):
    """Where to."""

    queue = forms.ChoiceField(label=_("Queue"), required=False)
    priority = forms.IntegerField(
        label=_("Priority"),
        required=False,
        min_value=-_INT4,
        max_value=_INT4 - 1,
        help_text=_("A smaller number runs first. Left empty it stays as it is."),
    )

    def __init__(self, data: Any = None, **options: Any) -> None:
        super().__init__(data, **options)
        known = [queue.name for queue in queues.list()]
        self.fields["queue"].choices = [("", _("as it is")), *((name, name) for name in known)]  # type: ignore[attr-defined]

    def clean(self) -> dict[str, Any]:
        """One of the two at least."""
        found = super().clean() or {}
        if not self.errors and not found["queue"] and found["priority"] is None:
            raise forms.ValidationError(_("Give a queue, a priority, or both."))
        return found


def _listed(names: Mapping[str, int]) -> str:
    shown = [f"{name} ({jobs})" for name, jobs in list(names.items())[:OFFERED]]
    if len(names) > OFFERED:
        shown.append("…")
    return gettext("For these jobs: %(names)s") % {"names": ", ".join(shown)} if shown else ""
