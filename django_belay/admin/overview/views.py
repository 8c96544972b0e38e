"""The desk's first page: what needs attention, queues, spend, workers, schedules, the storage."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from datetime import datetime, timedelta
from typing import Any

from django.core.exceptions import PermissionDenied
from django.db import transaction
from django.http import HttpRequest, HttpResponse
from django.template.defaultfilters import filesizeformat
from django.template.response import TemplateResponse
from django.urls import URLPattern, path
from django.utils.decorators import method_decorator
from django.utils.html import format_html
from django.utils.translation import gettext as _
from django.utils.translation import ngettext

from django_belay.admin.base import DeskAdmin, may
from django_belay.admin.cron import expression, standing
from django_belay.admin.formatting import ago, badge, dollars, mark, marked, number, span, spent, tokens
from django_belay.admin.payload import legible
from django_belay.admin.urls import link, page_url
from django_belay.contract.job import JSON
from django_belay.exceptions import BelayError
from django_belay.models import Job

from .alerts import Alarm, find_alarms, jobs_of
from .metrics import HOUR, Figures, ScheduleFigures, read_figures
from .sparkline import bars
from .tiles import make_tiles

#: Sentences and queues that are shown before the others are folded away.
FIRST_ALARMS = 8
FIRST_TILES = 24


class OverviewAdmin(DeskAdmin):
    """A page that refreshes itself, and is a plain page without a script."""

    def has_view_permission(self, request: HttpRequest, obj: Job | None = None) -> bool:
        return may(request, "view_job")

    def has_module_permission(self, request: HttpRequest) -> bool:
        return self.has_view_permission(request)

    def get_urls(self) -> list[URLPattern]:
        page, part = self.admin_site.admin_view(self.page), self.admin_site.admin_view(self.part)
        return [
            path("", page, name="belay_overview"),
            path("", page, name="belay_overview_changelist"),  # what the admin's own lists of pages link to
            path("part/", part, name="belay_overview_part"),
        ]

    @method_decorator(transaction.non_atomic_requests)  # a storage that fails must not take the page with it
    def page(self, request: HttpRequest) -> HttpResponse:
        """The whole page."""
        context = self.framed(request, _("Overview"), **self._context(request))
        return TemplateResponse(request, "django_belay/admin/overview.html", context)

    @method_decorator(transaction.non_atomic_requests)
    def part(self, request: HttpRequest) -> HttpResponse:
        """What changes of it, for follow.js."""
        return TemplateResponse(request, "django_belay/admin/overview_part.html", self._context(request))

    def _context(self, request: HttpRequest) -> dict[str, Any]:
        if not self.has_view_permission(request):
            raise PermissionDenied
        try:
            figures = read_figures()
        except BelayError as error:
            text = _("The storage of the jobs does not answer: %(error)s") % {"error": error}
            alarms = [Alarm("bad", text)]
            return {"heading": _heading(alarms), "alarms": alarms, "figures": None}
        alarms = [_as_seen_by(request, alarm) for alarm in find_alarms(figures)]
        tiles = make_tiles(figures.queues, alarms, now=figures.now)
        return {
            "heading": _heading(alarms),
            "alarms": alarms[:FIRST_ALARMS],
            "more_alarms": alarms[FIRST_ALARMS:],
            "figures": figures,
            "may_set": may(request, "view_queue"),
            "tiles": tiles[:FIRST_TILES],
            "more_tiles": tiles[FIRST_TILES:],
            "has_ended": any(tile.chart for tile in tiles),
            "legend": _legend(figures),
            "workers": list(_workers(figures)),
            "worker_numbers": (_("Running"), _("Free"), _("Has run")),
            "schedules": list(_schedules(request, figures)),
            "spend": list(_spend(figures)),
            "storage": list(_storage(figures)),
        }


def _as_seen_by(request: HttpRequest, alarm: Alarm) -> Alarm:
    """Without links that the user would be refused at."""
    return replace(alarm, links=tuple(link for link in alarm.links if may(request, link.permission)))


def _heading(alarms: Sequence[Alarm]) -> str:
    if not alarms:
        return _("Nothing needs attention")
    text = ngettext("%(count)s thing needs attention", "%(count)s things need attention", len(alarms))
    return text % {"count": len(alarms)}


def _legend(figures: Figures) -> str:
    covered = timedelta(seconds=round(figures.ends.covered.total_seconds()))
    if covered == HOUR:
        return _(
            "Bars show how many jobs ended in the last hour; those that hang, which share of them failed."
        )
    text = _(
        "Bars show how many jobs ended in the last %(span)s; those that hang, which share of them failed."
    )
    return text % {"span": span(covered)}


def _spend(figures: Figures) -> Iterator[dict[str, Any]]:
    spend = figures.spend
    if not any(spend.usd_micros) and not any(spend.tokens):
        return
    is_whole = spend.covered >= len(spend.usd_micros) * HOUR
    yield {
        "title": _("Last hour")
        if spend.covered >= HOUR
        else _("Last %(span)s") % {"span": span(spend.covered)},
        "sum": dollars(spend.usd_micros[-1]),
        "tokens": tokens(spend.tokens[-1]),
        "kinds": [
            (legible(one.kind), spent(one.usd_micros) or tokens(one.tokens)) for one in figures.spenders
        ],
    }
    yield {
        "title": _("Last day") if is_whole else _("Last %(span)s") % {"span": span(spend.covered)},
        "sum": dollars(sum(spend.usd_micros)),
        "tokens": tokens(sum(spend.tokens)),
        "chart": bars(spend.usd_micros if any(spend.usd_micros) else spend.tokens),
    }


def _workers(figures: Figures) -> Iterator[tuple[str, dict[str, str]]]:
    """Live processes, and how each stands."""
    words = {
        "working": ("good", _("works")),
        "draining": ("wait", _("ends its last jobs")),
        "stuck": ("bad", _("stuck")),
    }
    for worker in figures.workers:
        if worker.standing in words:
            node, facts = worker.node, worker.facts
            yield (
                link(node.incarnation, jobs_of(worker)),
                {
                    _("State"): mark(*words[worker.standing]),
                    _("Last claim"): ago(node.claimed_at, figures.now) or _("never"),
                    _("Running"): _counted(facts.get("running")),
                    _("Free"): _counted(facts.get("free")),
                    _("Has run"): _counted(facts.get("ran")),
                    _("Started"): ago(node.started_at, figures.now),
                },
            )


def _counted(found: JSON) -> str:
    """A number that a worker says of itself; nothing where it is none."""
    return number(found) if type(found) is int else ""


def _schedules(request: HttpRequest, figures: Figures) -> Iterator[tuple[str, dict[str, str]]]:
    """Schedules with their next and last runs."""
    may_see = may(request, "view_cron")
    for one in figures.schedules:
        name = one.schedule.name
        yield (
            link(name, page_url("cron_change", name) if may_see else ""),
            {
                _("When"): expression(one.schedule),
                _("Next run"): _next_run(one, figures.now),
                _("Last run"): _last_run(one, figures.now),
            },
        )


def _next_run(one: ScheduleFigures, now: datetime) -> str:
    schedule = one.schedule
    if schedule.problem is not None or schedule.paused:
        return standing(schedule)
    shown = "" if schedule.next_run is None else marked(ago(schedule.next_run, now), schedule.next_run)
    return shown if one.missed is None else format_html("{} {}", shown, mark("bad", _("missed")))


def _last_run(one: ScheduleFigures, now: datetime) -> str:
    at = one.schedule.last_slot
    if at is None:
        return _("never")
    job = link(badge(one.job.state), page_url("job_change", one.job.pk)) if one.job else ""
    return format_html("{} {}", marked(ago(at, now), at), job)


def _storage(figures: Figures) -> Iterator[tuple[str, str]]:
    """How the storage stands, name by name."""
    lag = figures.now - figures.lapsed_at if figures.lapsed_at else None
    yield _("Expired leases"), _("the oldest for %(span)s") % {"span": span(lag)} if lag else _("none")
    facts: dict[str, Any] = dict(figures.storage)
    yield from _journal(facts) if "generation" in facts else _postgres(facts)


def _postgres(facts: dict[str, Any]) -> Iterator[tuple[str, str]]:
    rows = _("about %(rows)s, and %(dead)s dead ones")
    yield _("Rows of belay_jobs"), rows % {"rows": number(facts["rows"]), "dead": number(facts["dead_rows"])}
    yield _("Last vacuum"), _past(facts["vacuumed_s"]) or _("none yet")
    age_s = facts["transaction_s"]
    yield _("Oldest open transaction"), _("none") if age_s is None else span(timedelta(seconds=age_s))


def _journal(facts: dict[str, Any]) -> Iterator[tuple[str, str]]:
    yield _("Generation"), facts["generation"]
    size = _("%(base)s of base, %(tail)s since")
    yield (
        _("Size"),
        size % {"base": filesizeformat(facts["base_bytes"]), "tail": filesizeformat(facts["bytes"])},
    )
    yield _("Records since the last compaction"), number(facts["last_sequence"])
    last, lag = facts["last_write_s"], facts["index_lag_s"]
    yield _("Last write"), _("none yet") if last is None else span(timedelta(seconds=last))
    yield (
        _("These pages are behind by"),
        _("nobody writes the index") if lag is None else span(timedelta(seconds=lag)),
    )
    yield _("Room left"), filesizeformat(facts["room_bytes"])


def _past(seconds: float | None) -> str:
    return "" if seconds is None else _("%(span)s ago") % {"span": span(timedelta(seconds=seconds))}
