"""Forms shown on the confirmation pages of job actions."""

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from functools import cached_property, partial
from typing import Any, Final, TypeAlias

from django import forms
from django.db.models import Count, Q
from django.forms.fields import InvalidJSONInput
from django.http import HttpRequest
from django.utils.html import format_html, format_html_join
from django.utils.safestring import SafeString
from django.utils.translation import gettext
from django.utils.translation import gettext_lazy as _

from django_belay import conf
from django_belay._api import queue_names
from django_belay.admin.base import has_perm
from django_belay.admin.job_query import IdRange, JobListQuerySet
from django_belay.admin.typed_fields import ParsedField
from django_belay.admin.urls import link, page_url
from django_belay.contract.actions import Move
from django_belay.contract.job import JSON
from django_belay.contract.names import STEER_SIGNAL, check_signal_key, is_reserved, job_scope
from django_belay.contract.outcome import ANY_SIGNAL
from django_belay.contract.validation import MAX_INT4, MAX_TEXT, check_payload
from django_belay.exceptions import EnqueueError
from django_belay.explanation.requests import unanswered_requests
from django_belay.models import Job, Signal
from django_belay.parsing import clean, parse_integer, parse_json, parse_name
from django_belay.records.approval_record import is_raw_answer
from django_belay.records.reserved import WAIT_LIST

#: An action's cleaned form data. It must be JSON-serializable to be carried between requests.
ActionParams: TypeAlias = dict[str, Any]

#: Limits on the jobs examined for signal names, and on the names listed in the help text.
MAX_SCANNED_JOBS: Final = 1_000
MAX_LISTED_NAMES: Final = 20


class ActionForm(forms.Form):
    """The base form for actions, with no fields.

    Attributes:
        jobs: The jobs that the action can change.
        is_group: Whether they were selected in a list, rather than on a job's own page.
    """

    def __init__(
        self, data: Any = None, *, request: HttpRequest, jobs: JobListQuerySet, is_group: bool = False
    ) -> None:
        super().__init__(data)
        self.request = request
        self.jobs = jobs
        self.is_group = is_group


class DatalistInput(forms.TextInput):
    """A text input with a ``<datalist>`` of suggestions."""

    suggestions: Iterable[str] = ()

    def render(self, name: str, value: Any, attrs: Any = None, renderer: Any = None) -> SafeString:
        list_id = f"{(attrs or {}).get('id', name)}_list"
        field = super().render(name, value, {**(attrs or {}), "list": list_id}, renderer)
        options = format_html_join("", '<option value="{}"></option>', ((item,) for item in self.suggestions))
        return format_html('{}<datalist id="{}">{}</datalist>', field, list_id, options)


class JSONTextField(forms.JSONField):
    """A JSON field that displays ``None`` as blank and redisplays input exactly as it was typed."""

    widget = forms.Textarea(attrs={"class": "vLargeTextField", "rows": 4, "spellcheck": "false"})

    def clean(self, value: Any) -> Any:
        """Parse the JSON. Only blank text counts as missing, unlike ``null`` and ``{}``."""
        return ParsedField(parse_json).to_python(
            forms.CharField(required=self.required).clean(clean(value or ""))
        )

    def bound_data(self, data: Any, initial: Any) -> Any:
        return None if data is None else InvalidJSONInput(data)

    def prepare_value(self, value: Any) -> Any:
        return "" if value is None else super().prepare_value(value)


class CancelForm(ActionForm):
    reason = forms.CharField(
        label=_("Reason"),
        required=False,
        max_length=MAX_TEXT,
        help_text=_("Stored with the job. Only users who can view payloads see it."),
        widget=forms.TextInput(attrs={"class": "vTextField"}),
    )
    interrupt = forms.BooleanField(
        label=_("Interrupt running jobs"),
        required=False,
        help_text=_("Stop them now instead of at their next step. Their cleanup still runs."),
    )


class PayloadForm(ActionForm):
    payload = JSONTextField(
        label=_("Payload"),
        help_text=_("Enter a JSON value, with strings in double quotes. To send no data, enter null."),
    )

    def clean_payload(self) -> JSON:
        payload: JSON = self.cleaned_data["payload"]
        try:
            check_payload(payload, conf.get())
        except EnqueueError as error:
            raise forms.ValidationError(str(error)) from error
        return payload


class _SignalNameForm(ActionForm):
    """A base form with a signal name field that suggests names."""

    name = forms.CharField(label=_("Name"), strip=False, widget=DatalistInput(attrs={"class": "vTextField"}))

    empty_help_text: Any

    def __init__(self, data: Any = None, **options: Any) -> None:
        super().__init__(data, **options)
        counts = self.names()
        field = self.fields["name"]
        field.widget.suggestions = counts
        field.help_text = _describe_signals(counts) or self.empty_help_text
        if len(counts) == 1:
            field.initial = next(iter(counts))

    def names(self) -> Mapping[str, int]:
        """Return the signal names to suggest, with the number of jobs for each."""
        raise NotImplementedError

    def clean_name(self) -> str:
        """Remove surrounding whitespace, unless the jobs use a name that has it."""
        name: str = self.cleaned_data["name"]
        if name not in self.fields["name"].widget.suggestions and not (name := clean(name)):
            raise forms.ValidationError(self.fields["name"].error_messages["required"], code="required")
        try:
            check_signal_key("name", name)
        except EnqueueError as error:
            raise forms.ValidationError(str(error)) from error
        if is_reserved(name) and not self.allows_reserved(name):
            raise forms.ValidationError(_("Names starting with “$” are reserved."))
        return name

    def allows_reserved(self, name: str) -> bool:
        """Return whether the form accepts this reserved signal name."""
        return False

    @cached_property
    def _ids(self) -> Sequence[int]:
        """The newest of the selected jobs, and the newest of those that are waiting."""
        waiting = self.jobs.filter_groups(Q(state="awaiting"), lambda group: group.state == "awaiting")
        return list(
            {pk for jobs in (self.jobs, waiting) for pk in jobs.scan(IdRange(), MAX_SCANNED_JOBS).ids}
        )

    @cached_property
    def _approvals(self) -> set[str]:
        return set(unanswered_requests().filter(job_id__in=self._ids).values_list("call", flat=True))

    def clean(self) -> None:
        """Leave approvals to the inbox, because only it validates answers and records who gave them."""
        name = self.cleaned_data.get("name", "")
        if name in self._approvals or is_raw_answer(name, self.cleaned_data.get("payload")):
            inbox = link(gettext("Open the approvals page."), page_url("approval_changelist"))
            self.add_error("name", format_html("{} {}", gettext("This is an approval request."), inbox))


class SignalForm(_SignalNameForm, PayloadForm):
    """A form for sending a signal. It suggests the signals that the jobs wait for, now or once they are unfrozen."""

    empty_help_text = _("None of the selected jobs is waiting for a signal.")
    field_order = ("name", "payload")

    def names(self) -> Mapping[str, int]:
        jobs = Job.objects.filter(pk__in=self._ids, state__in=("awaiting", "paused"))
        waits = dict(jobs.values_list("pk", "await_name"))
        counts = Counter(filter(None, waits.values()))
        scopes = [job_scope(pk) for pk, name in waits.items() if name == ANY_SIGNAL]
        lists = Signal.objects.filter(scope__in=scopes, name=WAIT_LIST).values_list("payload", flat=True)
        counts.update(name for payload in lists.iterator(chunk_size=100) for name in payload)
        ranked = sorted(counts.items(), key=lambda item: (-item[1], item[0]))
        return {name: jobs for name, jobs in ranked if name not in self._approvals and not is_reserved(name)}


class ClearSignalForm(_SignalNameForm):
    """A form for clearing a signal. It suggests the signals that the jobs have received."""

    empty_help_text = _("None of the selected jobs has a signal.")

    def names(self) -> Mapping[str, int]:
        counts = (
            Signal.objects.filter(scope__in=[job_scope(pk) for pk in self._ids])
            .order_by()
            .values_list("name")
            .annotate(jobs=Count("scope"))
            .order_by("-jobs", "name")
        )
        return {name: jobs for name, jobs in counts if not is_reserved(name) or self.allows_reserved(name)}

    def allows_reserved(self, name: str) -> bool:
        """Allow users who can steer jobs to clear the steering signal."""
        return name == STEER_SIGNAL and has_perm(self.request, "steer_job")


class MoveForm(ActionForm):
    """A form for a queue and a priority. An unknown queue is usually a typo, so it must be confirmed."""

    queue = ParsedField(
        parse_name,
        label=_("Queue"),
        required=False,
        help_text=_("Leave blank to keep the current queue."),
        widget=DatalistInput(attrs={"class": "vTextField"}),
    )
    allow_unknown = forms.BooleanField(label=_("Use this queue anyway"), required=False)
    priority = ParsedField(
        partial(parse_integer, minimum=-MAX_INT4 - 1, maximum=MAX_INT4),
        label=_("Priority"),
        required=False,
        help_text=_("Jobs with lower numbers run first. Leave blank to keep the current priority."),
    )

    def __init__(self, data: Any = None, **options: Any) -> None:
        super().__init__(data, **options)
        known = self.fields["queue"].widget.suggestions = sorted(queue_names.get_known_names())
        typed = clean(self.data.get("queue", ""))
        self._warning = queue_names.get_spelling_warning(typed, known) if typed else ""
        if not self._warning:
            del self.fields["allow_unknown"]

    def clean(self) -> dict[str, Any]:
        data = self.cleaned_data
        if self.errors:
            return data
        if data["queue"] is None and data["priority"] is None:
            raise forms.ValidationError(_("Enter a queue, a priority, or both."))
        try:
            Move(queue=data["queue"], priority=data["priority"]).clean()
        except EnqueueError as error:
            raise forms.ValidationError({"queue": str(error)}) from error
        if self._warning and not data["allow_unknown"]:
            raise forms.ValidationError({"queue": self._warning})
        return data


def _describe_signals(names: Mapping[str, int]) -> str:
    labels = [f"{name} ({jobs})" for name, jobs in list(names.items())[:MAX_LISTED_NAMES]]
    if len(names) > MAX_LISTED_NAMES:
        labels.append("…")
    return (
        gettext("Signals for the selected jobs: %(names)s") % {"names": ", ".join(labels)} if labels else ""
    )
