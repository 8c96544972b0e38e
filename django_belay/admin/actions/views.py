"""Doing something to jobs, from the list or from a job's page: ask first, do it in batches, report."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any, NamedTuple

from django.contrib import messages
from django.contrib.admin.helpers import ACTION_CHECKBOX_NAME
from django.contrib.admin.options import IncorrectLookupParameters
from django.core.exceptions import BadRequest, PermissionDenied
from django.core.signing import BadSignature
from django.db import transaction
from django.db.models import QuerySet
from django.http import Http404, HttpRequest, HttpResponse, HttpResponseRedirect
from django.template.response import TemplateResponse
from django.urls import URLPattern, path, reverse
from django.utils.decorators import method_decorator
from django.utils.translation import gettext as _
from django.utils.translation import ngettext

from django_belay.admin.base import may
from django_belay.admin.changelist.views import JobList
from django_belay.admin.formatting import Amount, badge
from django_belay.admin.history import log
from django_belay.admin.job_query import ListedJobs
from django_belay.admin.payload import legible
from django_belay.admin.urls import page_url
from django_belay.contract.state import State
from django_belay.exceptions import BelayError
from django_belay.inspection.waiting import wait_for_index
from django_belay.models import Job

from . import scope
from .definitions import ACTIONS, Action, Text
from .forms import NoForm
from .progress import Run, advance
from .report import sentences

#: Jobs that a question names.
NAMED = 10


class Offer(NamedTuple):
    """An action as a job's page shows it."""

    name: str
    label: str
    url: str
    is_allowed_in_state: bool


def actions_for(request: HttpRequest, job: Job) -> list[Offer]:
    """What the user may do to a job: for each a button that posts ``ids`` to its address."""
    return [
        Offer(
            action.name,
            str(action.label),
            reverse("admin:belay_job_act", args=[action.name]),  # quoted it would be another name
            job.state in action.effects,
        )
        for action in ACTIONS.values()
        if action.is_allowed(request)
    ]


def _from_menu(action: Action) -> Callable[..., HttpResponse]:
    """An action as Django's list has it in its menu."""

    def ask(admin: JobActing, request: HttpRequest, queryset: QuerySet[Any]) -> HttpResponse:
        is_all = request.POST.get("select_across") == "1"
        ids = None if is_all else _ids(request.POST.getlist(ACTION_CHECKBOX_NAME))
        return admin.ask(request, action, scope.begin(action, ids=ids, query=request.GET.urlencode()))

    ask.__name__ = action.name
    ask.short_description = action.label  # type: ignore[attr-defined]
    return ask


class JobActing(JobList):
    """The actions on jobs."""

    actions = [_from_menu(action) for action in ACTIONS.values()]

    def get_actions(self, request: HttpRequest, action_location: Any = None) -> dict[str, Any]:
        """Those that the user may do."""
        found = super().get_actions(request, action_location)
        return {
            name: action
            for name, action in found.items()
            if name not in ACTIONS or ACTIONS[name].is_allowed(request)
        }

    def response_action(self, request: HttpRequest, queryset: Any, *where: Any, **named: Any) -> Any:
        """What was chosen in the menu; Django itself would fail at ids that are none."""
        _ids(request.POST.getlist(ACTION_CHECKBOX_NAME))
        return super().response_action(request, queryset, *where, **named)

    def get_urls(self) -> list[URLPattern]:
        act = self.admin_site.admin_view(self.act)
        return [path("act/<str:name>/", act, name="belay_job_act"), *super().get_urls()]

    @method_decorator(transaction.non_atomic_requests)
    def act(self, request: HttpRequest, name: str) -> HttpResponse:
        """Ask for what was chosen, do it, go on with it: each is a POST to the same address."""
        if name not in ACTIONS:
            raise Http404
        action = ACTIONS[name]
        if not (action.is_allowed(request) and self.has_view_permission(request)):
            raise PermissionDenied
        if request.method != "POST":
            return HttpResponseRedirect(page_url("job_changelist"))
        if "run" in request.POST:
            return self._go_on(request, action)
        ids = _ids(request.POST.getlist("ids")) or None
        query = request.POST.get("query")
        if ids is None and query is None:
            raise BadRequest("neither ids nor a query")
        return self.ask(request, action, scope.begin(action, ids=ids, query=query))

    # -- asking ------------------------------------------------------------------------

    def ask(self, request: HttpRequest, action: Action, run: Run, form: NoForm | None = None) -> HttpResponse:
        """The page that says what will happen, and to how many jobs."""
        jobs = self._jobs(request, run)
        to_change = scope.to_change(action, jobs)
        changed = scope.count(to_change, run, most=scope.COUNTED)
        skipped = scope.count(scope.to_skip(action, jobs), run, most=scope.SKIPPED)
        is_cut = changed.is_more and jobs.are_searched
        # To look at every job there is may take long: those that were counted are meant.
        run.cursor = changed.oldest - 1 if is_cut else 0
        changed = replace(changed, is_more=changed.is_more and not is_cut)
        run.total, run.is_more, run.skipped = changed.total, changed.is_more, {}
        is_known = run.ids is None and not changed.is_more and changed.total <= scope.MEANT
        run.meant = list(changed.newest) if is_known else None
        for state, count in skipped.by_state.items():
            run.skip(f"state is {state}", count=count, is_more=skipped.is_more)
        named = Job.objects.filter(pk__in=changed.newest[:NAMED]).only("pk", "kind", "state")
        context = {
            "title": _title(action, run),
            "action": action,
            "form": form or action.form(request=request, jobs=to_change),
            "run": run.signed(request.user.pk),
            "may_begin": run.total or run.is_more,
            "searched_from": changed.oldest if is_cut else None,
            "told": action.tells(to_change) if action.tells is not None else "",
            "effects": [*_effects(changed, action.effects), *_effects(skipped, {})],
            "heading": _("These jobs") if run.total <= NAMED else _("The newest of them"),
            "named": [(job.pk, legible(str(job)), badge(job.state)) for job in named.order_by("-pk")],
            "back": _back(run),
        }
        return self._page(request, "confirm", context)

    # -- doing -------------------------------------------------------------------------

    def _go_on(self, request: HttpRequest, action: Action) -> HttpResponse:
        try:
            run = Run.read(request.POST["run"], request.user.pk)
        except BadSignature:
            self.message_user(request, _("That page was out of date. Choose the jobs again."), messages.ERROR)
            return HttpResponseRedirect(page_url("job_changelist"))
        if run.action != action.name:
            raise PermissionDenied
        meant = self._jobs(request, run) if run.meant is None else scope.chosen(run.meant)
        jobs = scope.to_change(action, meant)
        if run.given is None:
            form = action.form(request.POST, request=request, jobs=jobs)
            if not form.is_valid():
                return self.ask(request, action, run, form)
            run.given = form.given()
        if action.page is not None and run.ids is not None and len(run.ids) == 1:
            return self._show(request, action, run)
        problem = ""
        try:
            is_left = advance(run, action, jobs, lambda done: _log(request, action, run, done))
        except BelayError as error:
            is_left, problem = True, str(error)
        if is_left:
            return self._progress(request, action, run, problem)
        return self._report(request, action, run)

    def _show(self, request: HttpRequest, action: Action, run: Run) -> HttpResponse:
        """What came of it for one job, as a page."""
        assert action.page is not None
        assert run.ids is not None
        found = action.page(run.ids[0], may(request, "view_job_payload"))
        _log(request, action, run, [Job(pk=run.ids[0])])
        return self._page(request, action.name, {"title": action.label, "back": _back(run), **found})

    def _progress(self, request: HttpRequest, action: Action, run: Run, problem: str) -> HttpResponse:
        context = {
            "title": _title(action, run),
            "action": action,
            "run": run.signed(request.user.pk),
            "progress": _progress(run),
            "passed": run.passed,
            "total": None if run.is_more or run.below else max(run.total, run.passed),
            "said": list(sentences(run, action)),
            "problem": problem,
            "back": _back(run),
        }
        return self._page(request, "run", context)

    def _report(self, request: HttpRequest, action: Action, run: Run) -> HttpResponse:
        if not run.is_more and run.passed < run.total:
            run.skip("changed", count=run.total - run.passed)
        with suppress(BelayError):  # it is done, whatever the page shows
            wait_for_index()
        said, *skipped = sentences(run, action)
        self.message_user(request, said, messages.SUCCESS if run.done or run.requested else messages.WARNING)
        if skipped:
            self.message_user(request, " ".join(skipped), messages.WARNING)
        if "X-Belay-Run" in request.headers:
            return HttpResponse(status=204)
        return HttpResponseRedirect(_back(run))

    # -- parts -------------------------------------------------------------------------

    def _jobs(self, request: HttpRequest, run: Run) -> ListedJobs:
        """What the run's ids or query string mean now."""
        if run.ids is not None:
            return scope.chosen(run.ids)
        try:
            return self.selection(request, run.query or "").queryset
        except IncorrectLookupParameters as error:
            raise BadRequest("no query string of the list") from error

    def _page(self, request: HttpRequest, name: str, context: dict[str, Any]) -> HttpResponse:
        return TemplateResponse(request, f"django_belay/admin/{name}.html", self.framed(request, **context))


def _ids(texts: Sequence[str]) -> list[int]:
    """Ids of a form's fields."""
    if not all(text.isascii() and text.isdigit() and len(text) < 20 and int(text) < 2**63 for text in texts):
        raise BadRequest("ids are whole numbers below 2**63")
    return [int(text) for text in texts]


def _back(run: Run) -> str:
    """Where the action was begun."""
    if run.query is not None:
        return page_url("job_changelist") + (f"?{run.query}" if run.query else "")
    assert run.ids
    if len(run.ids) == 1:
        return page_url("job_change", *run.ids)
    return page_url("job_changelist")


def _title(action: Action, run: Run) -> str:
    """What is done to how many jobs."""
    return str(action.title % {"count": Amount(run.total, is_more=run.is_more)})


def _effects(standing: scope.Standing, effects: Mapping[State, Text]) -> Iterator[tuple[str, str, Text]]:
    """What happens to the jobs of each state."""
    otherwise = _("skipped: it can only be done in other states")
    for state, count in standing.by_state.items():
        effect = effects.get(state, otherwise)  # type: ignore[call-overload]
        yield badge(state), str(Amount(count, is_more=standing.is_more)), effect


def _progress(run: Run) -> str:
    passed = Amount(run.passed)
    if run.below:
        return ngettext(
            "%(passed)s job so far, and now what it started.",
            "%(passed)s jobs so far, and now what they started.",
            run.passed,
        ) % {"passed": passed}
    if run.is_more:
        return ngettext("%(passed)s job so far.", "%(passed)s jobs so far.", run.passed) % {"passed": passed}
    return _("%(passed)s of %(total)s jobs.") % {
        "passed": passed,
        "total": Amount(max(run.total, run.passed)),
    }


def _log(request: HttpRequest, action: Action, run: Run, done: list[Job]) -> None:
    log(request, _named(done), lambda: action.logged(run.given or {}))


def _named(jobs: list[Job]) -> list[Job]:
    """The jobs with their kinds, which their names are made of."""
    unnamed = [job.pk for job in jobs if not job.kind]
    kinds = dict(Job.objects.filter(pk__in=unnamed).values_list("pk", "kind")) if unnamed else {}
    for job in jobs:
        job.kind = job.kind or kinds.get(job.pk, "")
    return jobs
