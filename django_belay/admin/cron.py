"""Admin pages for listing, adding and changing schedules."""

from __future__ import annotations

import hashlib
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from datetime import datetime
from functools import partial
from itertools import islice
from typing import TYPE_CHECKING, Any, Final
from zoneinfo import available_timezones

from django import forms
from django.core.paginator import Paginator
from django.http import HttpRequest, HttpResponse, HttpResponseRedirect
from django.utils import formats
from django.utils.html import format_html
from django.utils.translation import gettext
from django.utils.translation import gettext_lazy as _

from django_belay import conf, schedules
from django_belay._api import queue_names
from django_belay._api.privacy import has_sensitive_argument
from django_belay._api.timezones import is_project_in_utc, require_zone
from django_belay.conf import tenants
from django_belay.contract.encryption import is_encrypted
from django_belay.contract.validation import MAX_INT4
from django_belay.exceptions import BelayError, InvalidCron, InvalidInput, PayloadTooLarge
from django_belay.explanation.times import format_relative
from django_belay.parsing import clean
from django_belay.parsing.cron import CATCH_UP, find_zone, parse_schedule
from django_belay.records.reserved import SCHEMA_KEY
from django_belay.registry import JobDefinition, registry
from django_belay.schedules import Schedule

from .actions.forms import DatalistInput, JSONTextField
from .base import has_perm
from .formatting import format_timestamp, schedule_badge, schedule_expression, with_problem
from .object_actions import ObjectAction, Result, SnapshotForm, describe_values, reject_stale
from .payload import sanitize
from .typed_fields import TypedIntegerField
from .urls import UNROUTABLE_NAMES, jobs_url, link, page_url

if TYPE_CHECKING:
    from django_belay.admin.named_objects import CronAdmin

_CATCH_UP: Final = {"latest": _("Run the latest only"), "all": _("Run all"), "none": _("Skip all")}
_UNREGISTERED: Final = _(
    "This schedule’s job is not registered in this project and may be run by another application. To save "
    "changes, select a registered job."
)

#: The fields whose values are left out of the admin log.
_PAYLOAD_FIELDS: Final = ("input", "partition_key", "unique", "meta")

#: Number of upcoming runs previewed before a schedule is saved.
PREVIEW_RUNS: Final = 10


class CronForm(SnapshotForm):
    """A form for changing ``schedule``, or for adding a schedule if it is ``None``.

    Encrypted values and values that the user may not view are not displayed. They are preserved unless the
    user enters a replacement.
    """

    name = forms.CharField(label=_("Name"), widget=forms.TextInput(attrs={"class": "vTextField"}))
    expression = forms.CharField(
        label=_("Expression"),
        help_text=_(
            "Minute, hour, day of month, month and day of week. For example, “0 8 * * 1-5” runs at 08:00 "
            "from Monday to Friday. You can also use @hourly, @daily, @weekly, @monthly or @yearly, or "
            "an interval such as “@every 90s” or “@every 1h30m”."
        ),
    )
    timezone = forms.CharField(
        label=_("Time zone"), required=False, widget=DatalistInput(), help_text=_("Defaults to UTC.")
    )
    schema = forms.CharField(label=_("Schema"), required=False)
    kind = forms.ChoiceField(label=_("Job"), help_text=_("Each job’s arguments are shown in parentheses."))
    input = JSONTextField(
        label=_("Input"), required=False, help_text=_("The job’s arguments as a JSON object.")
    )
    catch_up = forms.ChoiceField(
        label=_("Missed runs"),
        choices=[(name, _CATCH_UP[name]) for name in CATCH_UP],
        help_text=_("How to handle runs that were due while no worker was running."),
    )
    queue = forms.CharField(label=_("Queue"), required=False, widget=DatalistInput())
    priority = TypedIntegerField(
        label=_("Priority"), required=False, min_value=-MAX_INT4 - 1, max_value=MAX_INT4
    )
    max_attempts = TypedIntegerField(
        label=_("Max attempts"),
        required=False,
        min_value=1,
        max_value=MAX_INT4,
        help_text=_("Leave queue, priority and max attempts blank to use the job’s defaults."),
    )
    partition_key = forms.CharField(label=_("Partition key"), required=False)
    unique = forms.CharField(label=_("Unique key"), required=False, strip=False)
    meta = JSONTextField(label=_("Meta"), required=False)

    options = ("queue", "priority", "max_attempts", "partition_key", "meta", "unique")

    def __init__(self, data: Any = None, *, request: HttpRequest, schedule: Schedule | None = None) -> None:
        self.schedule = schedule
        self.hidden_values = {} if schedule is None else dict(_hidden_values(request, schedule))
        super().__init__(data, initial=None if schedule is None else _initial(schedule, self.hidden_values))
        if schedule is not None:
            del self.fields["name"]
            self.fields["schema"].disabled = True
        if not tenants.has_schemas():
            del self.fields["schema"]
        self.fields["kind"].choices = [("", "—"), *_kind_choices()]  # type: ignore[attr-defined]
        self.fields["timezone"].widget.suggestions = sorted(available_timezones())
        if not is_project_in_utc():
            self.fields["timezone"].help_text = ""
        self.known_queues = queue_names.get_known_names()
        self.fields["queue"].widget.suggestions = sorted(self.known_queues)
        for name in self.hidden_values:
            self.fields[name].help_text = _("The current value is hidden. Leave blank to keep it.")

    def clean_name(self) -> str:
        """Reject names that cannot be used in a URL or would overwrite an existing schedule."""
        name = clean(self.cleaned_data["name"])
        if name in UNROUTABLE_NAMES:
            raise forms.ValidationError(_("This name cannot be used in a URL."))
        if schedules.get_many([name]):
            raise forms.ValidationError(_("A schedule with this name already exists."))
        return name

    def clean_expression(self) -> str:
        expression: str = self.cleaned_data["expression"]
        try:
            parse_schedule(expression)
        except BelayError as error:
            raise forms.ValidationError(str(error)) from error
        return expression

    def clean_timezone(self) -> str:
        """Default to an explicit "UTC", because a row without a time zone inherits the one in settings."""
        zone: str = self.cleaned_data["timezone"]
        try:
            if "expression" in self.cleaned_data:
                require_zone(self.cleaned_data["expression"], zone)
            return str(find_zone(zone or "UTC"))
        except BelayError as error:
            raise forms.ValidationError(str(error)) from error

    def clean_input(self) -> Any:
        value = self.cleaned_data["input"]
        if value is not None and not isinstance(value, dict):
            raise forms.ValidationError(_('Enter a JSON object, such as {"order_id": 42}.'))
        return value

    def clean_queue(self) -> str:
        queue = clean(self.cleaned_data["queue"])
        if "," in queue and queue not in {*self.known_queues, self.initial.get("queue")}:
            raise forms.ValidationError(_("Enter only one queue."))
        return queue

    def get_queue_warning(self) -> str:
        """Return a warning if the valid form names an unknown queue, or an empty string."""
        queue = self.cleaned_data["queue"]
        return queue_names.get_spelling_warning(queue, self.known_queues) if queue else ""

    def clean_unique(self) -> str | dict[str, Any]:
        """Keep the stored window or scope, for which the form has no fields."""
        key: str = self.cleaned_data["unique"]
        if key != self.initial.get("unique"):
            key = clean(key)
        options = None if self.schedule is None else self.schedule.options
        stored = options.get("unique") if isinstance(options, Mapping) else None
        return {**stored, "key": key} if key and isinstance(stored, Mapping) else key

    def clean(self) -> dict[str, Any]:
        """Apply the same validation as ``schedules.put()``."""
        data = super().clean() or {}
        if not self.errors and self._reuses_hidden_input(data):
            self.add_error("input", self.fields["input"].error_messages["required"])
        if not self.errors:
            try:
                self.stored_expression = schedules.check(**self.entry()).expression
            except (InvalidInput, PayloadTooLarge) as error:
                self.add_error("input", str(error))
            except BelayError as error:
                self.add_error(None, str(error))
        return data

    def _reuses_hidden_input(self, data: Mapping[str, Any]) -> bool:
        """Return whether the job kind changed while keeping a hidden input, which the user cannot verify."""
        is_kept = "input" in self.hidden_values and data["input"] is None
        return is_kept and data["kind"] != self.initial["kind"]

    def entry(self) -> dict[str, Any]:
        """Return the keyword arguments for ``schedules.put()``."""
        data = self.cleaned_data
        name = data["name"] if self.schedule is None else self.schedule.name
        options = {key: self._value(key) for key in self.options}
        return {
            "name": name,
            "expression": data["expression"],
            "kind": data["kind"],
            "input": self._value("input") or {},
            "timezone": data["timezone"],
            "schema": (data.get("schema") or None) if self.schedule is None else None,
            "catch_up": data["catch_up"],
            **{key: value for key, value in options.items() if value not in (None, "")},
        }

    def _value(self, name: str) -> Any:
        value = self.cleaned_data[name]
        return self.hidden_values[name] if value in (None, "") and name in self.hidden_values else value


def _kind_choices() -> Iterator[tuple[str, str]]:
    """Yield a choice for each registered job kind, labeled with its arguments. Built-in tasks come last."""
    for definition in sorted(registry, key=lambda item: (_is_built_in(item), item.kind)):
        if definition.extension:  # The other parameters are internal.
            yield definition.kind, f"{definition.kind} (args: list, kwargs: dict)"
            continue
        try:
            yield definition.kind, f"{definition.kind} ({definition.codec.describe_arguments()})"
        except BelayError as error:  # an annotation that cannot be resolved
            yield definition.kind, f"{definition.kind} ({error})"


def _is_built_in(definition: JobDefinition) -> bool:
    extension = definition.extension
    return extension is not None and definition.kind.startswith(f"{extension.name.lower()}.")


def _initial(schedule: Schedule, hidden_values: Mapping[str, Any]) -> dict[str, Any]:
    options = schedule.options if isinstance(schedule.options, Mapping) else {}
    definition = registry.find(schedule.kind)  # the row may hold an alias
    initial = {
        "expression": schedule.expression,
        "timezone": schedule.timezone,
        "schema": schedule.schema or tenants.get_public_schema(),
        "kind": schedule.kind if definition is None else definition.kind,
        "input": schedule.input,
        "catch_up": schedule.catch_up,
        **{name: options.get(name) for name in CronForm.options},
    }
    if isinstance(initial["meta"], Mapping):
        initial["meta"] = {key: value for key, value in initial["meta"].items() if key != SCHEMA_KEY}
    if isinstance(initial["unique"], Mapping):
        initial["unique"] = initial["unique"].get("key")
    return {name: value for name, value in initial.items() if name not in hidden_values}


def _hidden_values(request: HttpRequest, schedule: Schedule) -> Iterator[tuple[str, Any]]:
    """Yield the name and value of each field that must be hidden from this user."""
    with_payloads = has_perm(request, "view_job_payload")
    hides_arguments = not with_payloads or has_sensitive_argument(schedule.kind)
    if hides_arguments or is_encrypted(schedule.input):
        yield "input", schedule.input
    options = schedule.options if isinstance(schedule.options, Mapping) else {}
    hidden = {"meta": not with_payloads, "partition_key": hides_arguments, "unique": hides_arguments}
    yield from ((name, value) for name, value in options.items() if hidden.get(name))


def _run_now(name: str, data: dict[str, Any]) -> Result:
    job = schedules.run_now(name)
    job_link = link(job.id, page_url("job_change", job.id))
    if job.duplicate:
        return Result(format_html(gettext("No job was enqueued because job {} already exists."), job_link))
    return Result.logged(format_html(gettext("Job {} was enqueued."), job_link), _("Triggered manually."))


def _pause(name: str, data: dict[str, Any]) -> Result:
    if schedules.get(name).paused:
        return Result(gettext("The schedule is already paused."))
    schedules.pause(name)
    return Result.logged(gettext("Schedule paused."), _("Paused."))


def _resume(name: str, data: dict[str, Any]) -> Result:
    if not schedules.get(name).paused:
        return Result(gettext("The schedule is not paused."))
    schedules.resume(name)
    return Result.logged(gettext("Schedule resumed."), _("Resumed."))


def _delete(name: str, data: dict[str, Any]) -> Result:
    schedules.delete(name)
    restored = schedules.get_many([name])
    if not restored:
        return Result.logged(gettext("Schedule deleted."), _("Deleted."))
    if restored[0].paused:
        return Result.logged(
            gettext("The schedule follows its settings again, and is paused."), _("Reset to settings.")
        )
    return Result.logged(gettext("The schedule follows its settings again."), _("Reset to settings."))


ACTIONS: Final[Sequence[ObjectAction]] = (
    ObjectAction(
        name="run",
        label=_("Run now"),
        permission="run_cron",
        title=_("Run %(name)s now"),
        description=_("One job will be enqueued immediately. The next scheduled run is not affected."),
        perform=_run_now,
    ),
    ObjectAction(
        name="pause",
        label=_("Pause"),
        permission="change_cron",
        title=_("Pause %(name)s"),
        description=_(
            "The schedule will not run until it is resumed. Runs missed while it is paused are skipped."
        ),
        perform=_pause,
    ),
    ObjectAction(
        name="resume",
        label=_("Resume"),
        permission="change_cron",
        title=_("Resume %(name)s"),
        description=_("The schedule will resume at its next scheduled time."),
        perform=_resume,
    ),
    ObjectAction(
        name="delete",
        label=_("Delete"),
        permission="change_cron",
        title=_("Delete %(name)s"),
        description=_(
            "The runtime definition will be deleted. If a schedule with the same name is defined in "
            "settings, it will apply again. A paused schedule stays paused."
        ),
        perform=_delete,
        redirect_to_list=True,
    ),
)


def get_list_context(request: HttpRequest, per_page: int) -> dict[str, Any]:
    """Return one page of the schedules that match the search. Only these are validated and evaluated."""
    query, now = request.GET.get("q", ""), conf.clock().now()
    page = Paginator(schedules.find_names(query), per_page).get_page(request.GET.get("p"))
    rows = [(schedule.name, _summary(schedule, now)) for schedule in schedules.get_many(page.object_list)]
    return {"rows": rows, "page": page, "query": query}


def find(name: str) -> Schedule:
    return schedules.get(name)


def edit(
    model_admin: CronAdmin, request: HttpRequest, obj: Schedule | None, extra: dict[str, Any]
) -> HttpResponse:
    """Display the schedule form. A valid form is saved only after its next runs have been previewed."""
    form = CronForm(request.POST if request.method == "POST" else None, request=request, schedule=obj)
    if obj is not None and form.is_stale:
        return reject_stale(model_admin, request, obj.name)
    runs: Sequence[datetime] | None = None
    if form.is_valid():
        entry, warning = form.entry(), form.get_queue_warning()
        digest = _preview_digest(entry, warning)
        is_seen = request.POST.get("seen") == digest
        if is_seen and model_admin.apply_change(request, entry["name"], partial(_save, form)):
            return HttpResponseRedirect(model_admin.change_url(entry["name"]))
        slots = parse_schedule(form.stored_expression, entry["timezone"]).after(conf.clock().now())
        runs = list(islice(slots, PREVIEW_RUNS))
        extra = {**extra, "seen": digest, "zone": entry["timezone"], "warning": warning}
    title = (
        gettext("Add schedule")
        if obj is None
        else gettext("Schedule %(name)s") % {"name": sanitize(obj.name)}
    )
    now = conf.clock().now()
    return model_admin.render_page(
        request,
        "cron",
        title,
        form=form if model_admin.can_change(request) and not (obj and obj.is_external) else None,
        runs=None if runs is None else [_format_run(run, extra["zone"], now) for run in runs],
        **({} if obj is None else _detail_context(model_admin, request, obj, now)),
        **extra,
    )


def _detail_context(
    model_admin: CronAdmin, request: HttpRequest, schedule: Schedule, now: datetime
) -> dict[str, Any]:
    return {
        "name": schedule.name,
        "jobs_url": jobs_url(cron=schedule.name),
        "summary": _summary(schedule, now),
        "is_external": schedule.is_external,
        "note": _get_note(schedule),
        "action_buttons": model_admin.get_action_buttons(
            request, schedule.name, _available_actions(schedule)
        ),
    }


def _save(form: CronForm) -> Result:
    old, new = form.schedule, schedules.put(**form.entry())
    if old is not None and replace(old, next_run=new.next_run) == new:
        return Result(gettext("Nothing was changed."))
    before, after = {} if old is None else _initial(old, {}), _initial(new, {})
    payloads = [
        name for name in _PAYLOAD_FIELDS if (before.pop(name, None) or None) != (after.pop(name) or None)
    ]

    def describe() -> str:
        sentences = [describe_values(form, _with_labels(before), _with_labels(after))]
        sentences += [gettext("%(field)s changed.") % {"field": form.fields[name].label} for name in payloads]
        return " ".join(sentences).strip() or gettext("Schedule saved.")

    return Result(gettext("Schedule saved."), describe)


def _with_labels(values: Mapping[str, Any]) -> dict[str, Any]:
    policy = values.get("catch_up")
    return {**values, "catch_up": policy and f"“{_CATCH_UP.get(policy, policy)}”"}


_ORIGINS: Final = {
    "settings": _("settings"),
    "row": _("runtime"),
    "row over settings": _("runtime (overrides settings)"),
}


def _summary(schedule: Schedule, now: datetime) -> dict[str, str]:
    last, next_run = schedule.last_run, schedule.next_run
    source = schedule.scheduler or str(_ORIGINS[schedule.origin])
    return {
        gettext("State"): with_problem(schedule_badge(schedule), schedule.problem or ""),
        gettext("Expression"): schedule_expression(schedule),
        gettext("Job"): sanitize(schedule.kind),
        gettext("Last run"): "–" if last is None else _format_run(last, schedule.timezone, now),
        gettext("Next run"): "–" if next_run is None else _format_run(next_run, schedule.timezone, now),
        gettext("Source"): gettext("another SDK") if schedule.is_external else source,
    }


def _get_note(schedule: Schedule) -> str:
    if schedule.scheduler:
        text = gettext("%(name)s runs this schedule. Saving this form stores a schedule that replaces it.")
        return text % {"name": schedule.scheduler}
    return "" if schedule.is_registered else str(_UNREGISTERED)


def _available_actions(schedule: Schedule) -> list[str]:
    names = ["resume" if schedule.paused else "pause"]
    if not schedule.is_external:
        names.append("run")
    return names if schedule.origin == "settings" or schedule.scheduler else [*names, "delete"]


def _format_run(run: datetime, zone: str, now: datetime) -> str:
    """Format a run in the schedule's time zone, which can differ from the one that other pages use."""
    try:
        local = run.astimezone(find_zone(zone))
    except InvalidCron, OverflowError:
        return format_timestamp(run, now)
    # The display formats omit seconds, which only an interval has.
    clock = formats.localize_input(local.time()) if local.second else formats.time_format(local)
    return format_html(
        '<time datetime="{}">{}, {}, {} {}</time> ({})',
        local.isoformat(),
        formats.date_format(local, "D"),
        formats.date_format(local),
        clock,
        local.tzname(),
        format_relative(run, now),
    )


def _preview_digest(entry: dict[str, Any], warning: str) -> str:
    """Return a hash of everything that the preview shows, used to detect changes made after it."""
    return hashlib.sha256(f"{entry['expression']}\n{entry['timezone']}\n{warning}".encode()).hexdigest()[:16]
