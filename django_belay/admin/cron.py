"""The pages of schedules: which there are, when they run, and changing them."""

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
from django.utils.decorators import method_decorator
from django.utils.html import format_html
from django.utils.safestring import SafeString
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy

from django_belay import conf, schedules
from django_belay.contract.cron import parse_schedule
from django_belay.schedules import Schedule

from .cron_form import CronForm, explain
from .formatting import with_distance, with_problem
from .object_actions import Deed, NamedAdmin
from .payload import legible
from .urls import jobs_url, link, page_url

#: Runs that are shown before a schedule is saved.
NEXT: Final = 10


def _pause(name: str, given: dict[str, Any]) -> str:
    schedules.pause(name)
    return _("The schedule is paused.")


def _resume(name: str, given: dict[str, Any]) -> str:
    schedules.resume(name)
    return _("The schedule goes on.")


def _delete(name: str, given: dict[str, Any]) -> str:
    schedules.delete(name)
    return _("The schedule was deleted.")


def _run_now(name: str, given: dict[str, Any]) -> str:
    job = schedules.run_now(name)
    shown = link(job.id, page_url("job_change", job.id))
    if job.duplicate:
        return format_html(_("Nothing was enqueued: job {} is there already."), shown)
    return format_html(_("Job {} was enqueued."), shown)


class CronAdmin(NamedAdmin):
    """All schedules, of the settings and of the rows."""

    caption = gettext_lazy("Schedules of the settings, and those that were set here")

    deeds: ClassVar = (
        Deed(
            name="run",
            label=gettext_lazy("Run now"),
            permission="run_cron",
            title=gettext_lazy("Run %(name)s now"),
            says=gettext_lazy("One job is enqueued at once. The next run stays where it is."),
            do=_run_now,
            logged=gettext_lazy("Run by hand."),
        ),
        Deed(
            name="pause",
            label=gettext_lazy("Pause"),
            permission="change_cron",
            title=gettext_lazy("Pause %(name)s"),
            says=gettext_lazy(
                "It runs no more until it is resumed. What it misses meanwhile is not made up for."
            ),
            do=_pause,
            logged=gettext_lazy("Paused."),
        ),
        Deed(
            name="resume",
            label=gettext_lazy("Resume"),
            permission="change_cron",
            title=gettext_lazy("Resume %(name)s"),
            says=gettext_lazy("It runs again from its next time on."),
            do=_resume,
            logged=gettext_lazy("Resumed."),
        ),
        Deed(
            name="delete",
            label=gettext_lazy("Delete"),
            permission="change_cron",
            title=gettext_lazy("Delete %(name)s"),
            says=gettext_lazy(
                "What was set here is forgotten. An entry of the same name in the settings counts again."
            ),
            do=_delete,
            logged=gettext_lazy("Deleted."),
            is_end=True,
        ),
    )

    def has_add_permission(self, request: HttpRequest) -> bool:
        return self.may_change(request)

    def listed(self) -> Iterator[tuple[str, dict[str, str]]]:
        now = conf.clock().now()
        for schedule in schedules.list():
            yield schedule.name, _facts(schedule, now)

    def find(self, name: str) -> Schedule:
        return schedules.get(name)

    @method_decorator(transaction.non_atomic_requests)
    def add_view(self, request: HttpRequest, form_url: str = "", extra_context: Any = None) -> HttpResponse:
        """A new schedule."""
        if not self.has_add_permission(request):
            raise PermissionDenied
        return self.edit(request, None, extra_context or {})

    def edit(self, request: HttpRequest, found: Schedule | None, extra: dict[str, Any]) -> HttpResponse:
        """The form; a valid one is shown with its next runs before it can be saved."""
        form = CronForm(request.POST if request.method == "POST" else None, request=request, schedule=found)
        shown: Sequence[datetime] | None = None
        if form.is_valid():
            entry = form.entry()
            mark = _mark(entry)
            if request.POST.get("seen") == mark and self._save(request, entry):
                return HttpResponseRedirect(self.page_of(entry["name"]))
            shown = _next_runs(entry["expression"], entry["timezone"])
            extra = {**extra, "seen": mark}
        title = _("Add schedule") if found is None else _("Schedule %(name)s") % {"name": legible(found.name)}
        now = conf.clock().now()
        context = self.framed(
            request,
            title,
            form=form if self.may_change(request) else None,
            runs=None if shown is None else [with_distance(run, now) for run in shown],
            **({} if found is None else self._about(request, found, now)),
            **extra,
        )
        return TemplateResponse(request, "django_belay/admin/cron.html", context)

    def _about(self, request: HttpRequest, schedule: Schedule, now: datetime) -> dict[str, Any]:
        return {
            "name": schedule.name,
            "jobs_url": jobs_url(cron=schedule.name),
            "facts": _facts(schedule, now),
            "note": explain(schedule),
            "offers": self.offers(request, schedule.name, _possible(schedule)),
        }

    def _save(self, request: HttpRequest, entry: dict[str, Any]) -> bool:
        def put() -> str:
            schedules.put(**entry)
            return _("The schedule was saved.")

        return self.change(
            request, entry["name"], put, logged=lambda: _("Set to %(expression)s, job %(kind)s.") % entry
        )


_ORIGINS: Final = {
    "settings": gettext_lazy("settings"),
    "row": gettext_lazy("set here"),
    "row over settings": gettext_lazy("set here, over the settings"),
}


def _facts(schedule: Schedule, now: datetime) -> dict[str, str]:
    last, following = schedule.last_slot, schedule.next_run
    return {
        _("State"): with_problem(standing(schedule), schedule.problem or ""),
        _("Expression"): expression(schedule),
        _("Job"): legible(schedule.kind),
        _("Last run"): "–" if last is None else with_distance(last, now),
        _("Next run"): "–" if following is None else with_distance(following, now),
        _("From"): str(_ORIGINS[schedule.origin]),
    }


def expression(schedule: Schedule) -> SafeString:
    """When it runs, as it was written."""
    return format_html("<code>{}</code> {}", schedule.expression, schedule.timezone)


def standing(schedule: Schedule) -> SafeString:
    """Whether it runs, as a label."""
    if schedule.problem is not None:
        return format_html('<span class="belay-state belay-failed">{}</span>', _("broken"))
    if schedule.paused:
        return format_html('<span class="belay-state belay-paused">{}</span>', _("paused"))
    return format_html('<span class="belay-state">{}</span>', _("runs"))


def _possible(schedule: Schedule) -> list[str]:
    found = ["run", "resume" if schedule.paused else "pause"]
    return found if schedule.origin == "settings" else [*found, "delete"]


def _next_runs(expression: str, timezone: str | None) -> list[datetime]:
    return list(islice(parse_schedule(expression, timezone).after(conf.clock().now()), NEXT))


def _mark(entry: dict[str, Any]) -> str:
    """What tells that the runs shown are those of this entry."""
    return hashlib.sha256(f"{entry['expression']}\n{entry['timezone']}".encode()).hexdigest()[:16]
