"""Admin pages for listing, adding and changing schedules."""

from __future__ import annotations

import hashlib
from collections.abc import Iterator, Sequence
from datetime import datetime
from itertools import islice
from typing import Any, ClassVar, Final

from django.core.exceptions import PermissionDenied
from django.db import transaction
from django.http import HttpRequest, HttpResponse, HttpResponseRedirect
from django.template.response import TemplateResponse
from django.utils import formats
from django.utils.decorators import method_decorator
from django.utils.html import format_html
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy

from django_belay import conf, schedules
from django_belay.contract.cron import find_zone, parse_schedule
from django_belay.exceptions import InvalidCron
from django_belay.schedules import Schedule

from .cron_form import CronForm, get_unregistered_notice
from .formatting import format_relative, format_timestamp, schedule_badge, schedule_expression, with_problem
from .object_actions import NamedObjectAdmin, ObjectAction
from .payload import sanitize
from .urls import jobs_url, link, page_url

#: Number of upcoming runs previewed before a schedule is saved.
PREVIEW_RUNS: Final = 10


def _pause(name: str, data: dict[str, Any]) -> str:
    schedules.pause(name)
    return _("Schedule paused.")


def _resume(name: str, data: dict[str, Any]) -> str:
    schedules.resume(name)
    return _("Schedule resumed.")


def _delete(name: str, data: dict[str, Any]) -> str:
    schedules.delete(name)
    return _("Schedule deleted.")


def _run_now(name: str, data: dict[str, Any]) -> str:
    job = schedules.run_now(name)
    job_link = link(job.id, page_url("job_change", job.id))
    if job.duplicate:
        return format_html(_("No job was enqueued because job {} already exists."), job_link)
    return format_html(_("Job {} was enqueued."), job_link)


class CronAdmin(NamedObjectAdmin):
    """Admin for schedules, whether defined in settings or at runtime."""

    caption = gettext_lazy("Schedules defined in settings or at runtime")

    object_actions: ClassVar = (
        ObjectAction(
            name="run",
            label=gettext_lazy("Run now"),
            permission="run_cron",
            title=gettext_lazy("Run %(name)s now"),
            description=gettext_lazy(
                "One job will be enqueued immediately. The next scheduled run is not affected."
            ),
            perform=_run_now,
            log_message=gettext_lazy("Triggered manually."),
        ),
        ObjectAction(
            name="pause",
            label=gettext_lazy("Pause"),
            permission="change_cron",
            title=gettext_lazy("Pause %(name)s"),
            description=gettext_lazy(
                "The schedule will not run until it is resumed. Runs missed while it is paused are skipped."
            ),
            perform=_pause,
            log_message=gettext_lazy("Paused."),
        ),
        ObjectAction(
            name="resume",
            label=gettext_lazy("Resume"),
            permission="change_cron",
            title=gettext_lazy("Resume %(name)s"),
            description=gettext_lazy("The schedule will resume at its next scheduled time."),
            perform=_resume,
            log_message=gettext_lazy("Resumed."),
        ),
        ObjectAction(
            name="delete",
            label=gettext_lazy("Delete"),
            permission="change_cron",
            title=gettext_lazy("Delete %(name)s"),
            description=gettext_lazy(
                "The runtime definition will be deleted. If a schedule with the same name is defined in "
                "settings, it will apply again."
            ),
            perform=_delete,
            log_message=gettext_lazy("Deleted."),
            redirect_to_list=True,
        ),
    )

    def has_add_permission(self, request: HttpRequest) -> bool:
        return self.can_change(request)

    def get_list_rows(self) -> Iterator[tuple[str, dict[str, str]]]:
        now = conf.clock().now()
        for schedule in schedules.list():
            yield schedule.name, _summary(schedule, now)

    def find(self, name: str) -> Schedule:
        return schedules.get(name)

    @method_decorator(transaction.non_atomic_requests)
    def add_view(self, request: HttpRequest, form_url: str = "", extra_context: Any = None) -> HttpResponse:
        if not self.has_add_permission(request):
            raise PermissionDenied
        return self.edit(request, None, extra_context or {})

    def edit(self, request: HttpRequest, obj: Schedule | None, extra: dict[str, Any]) -> HttpResponse:
        """Display the schedule form. A valid form is saved only after its next runs have been previewed."""
        form = CronForm(request.POST if request.method == "POST" else None, request=request, schedule=obj)
        runs: Sequence[datetime] | None = None
        if form.is_valid():
            entry, warning = form.entry(), form.get_queue_warning()
            digest = _preview_digest(entry, warning)
            if request.POST.get("seen") == digest and self._save(request, entry):
                return HttpResponseRedirect(self.change_url(entry["name"]))
            runs = _next_runs(entry["expression"], entry["timezone"])
            extra = {**extra, "seen": digest, "zone": entry["timezone"], "warning": warning}
        title = _("Add schedule") if obj is None else _("Schedule %(name)s") % {"name": sanitize(obj.name)}
        now = conf.clock().now()
        context = self.get_page_context(
            request,
            title,
            form=form if self.can_change(request) and not (obj and obj.is_external) else None,
            runs=None if runs is None else [_format_run(run, extra["zone"], now) for run in runs],
            **({} if obj is None else self._detail_context(request, obj, now)),
            **extra,
        )
        return TemplateResponse(request, "django_belay/admin/cron.html", context)

    def _detail_context(self, request: HttpRequest, schedule: Schedule, now: datetime) -> dict[str, Any]:
        return {
            "name": schedule.name,
            "jobs_url": jobs_url(cron=schedule.name),
            "summary": _summary(schedule, now),
            "is_external": schedule.is_external,
            "note": get_unregistered_notice(schedule),
            "action_buttons": self.get_action_buttons(request, schedule.name, _available_actions(schedule)),
        }

    def _save(self, request: HttpRequest, entry: dict[str, Any]) -> bool:
        def put() -> str:
            schedules.put(**entry)
            return _("Schedule saved.")

        return self.apply_change(
            request,
            entry["name"],
            put,
            log_message=lambda: _("Set expression to %(expression)s and job to %(kind)s.") % entry,
        )


_ORIGINS: Final = {
    "settings": gettext_lazy("settings"),
    "row": gettext_lazy("runtime"),
    "row over settings": gettext_lazy("runtime (overrides settings)"),
}


def _summary(schedule: Schedule, now: datetime) -> dict[str, str]:
    last, next_run = schedule.last_slot, schedule.next_run
    return {
        _("State"): with_problem(schedule_badge(schedule), schedule.problem or ""),
        _("Expression"): schedule_expression(schedule),
        _("Job"): sanitize(schedule.kind),
        _("Last run"): "–" if last is None else _format_run(last, schedule.timezone, now),
        _("Next run"): "–" if next_run is None else _format_run(next_run, schedule.timezone, now),
        _("Source"): _("another SDK") if schedule.is_external else str(_ORIGINS[schedule.origin]),
    }


def _available_actions(schedule: Schedule) -> list[str]:
    names = ["resume" if schedule.paused else "pause"]
    if not schedule.is_external:
        names.append("run")
    return names if schedule.origin == "settings" else [*names, "delete"]


def _next_runs(expression: str, zone: str | None) -> list[datetime]:
    return list(islice(parse_schedule(expression, zone).after(conf.clock().now()), PREVIEW_RUNS))


def _format_run(run: datetime, zone: str, now: datetime) -> str:
    """Format a run in the schedule's time zone, which can differ from the one that other pages use."""
    try:
        local = run.astimezone(find_zone(zone))
    except (InvalidCron, OverflowError):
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
