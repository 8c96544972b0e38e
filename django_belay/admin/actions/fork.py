"""The fork action, and its form."""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from itertools import accumulate
from typing import Any
from urllib.parse import quote, unquote

from django import forms
from django.db.models import BLANK_CHOICE_DASH
from django.utils.html import format_html
from django.utils.translation import gettext, ngettext
from django.utils.translation import gettext_lazy as _

from django_belay import client
from django_belay._api.fork import describe_final_work, insert_fork, prepare_fork
from django_belay._api.formatting import format_number
from django_belay.admin.approval_query import can_answer
from django_belay.admin.base import has_perm
from django_belay.admin.formatting import HTML
from django_belay.admin.payload import format_name, sanitize
from django_belay.admin.urls import link, page_url
from django_belay.contract.actions import Cancel
from django_belay.contract.job import Job as JobRow
from django_belay.contract.job import Step as StepRow
from django_belay.contract.money import format_amount, to_dollars
from django_belay.contract.names import is_reserved
from django_belay.exceptions import BelayError, InvalidInput
from django_belay.explanation.facts import JobFacts, is_over_budget
from django_belay.explanation.final_work import describe_repeated
from django_belay.explanation.relatives import list_fork_warnings
from django_belay.explanation.repeats import list_repeats
from django_belay.explanation.requests import find_prompts, label_point, label_step
from django_belay.explanation.suggestions import advise, suggest_limit
from django_belay.records.compensations import find_undone_step, get_step_name, list_compensations
from django_belay.records.fork import cut_history, list_points
from django_belay.records.reserved import SPAWN
from django_belay.records.shared_budget import get_ancestors
from django_belay.records.shared_compensations import list_undone

from .decisions import count_undecided, find_decided_predecessor
from .forms import ActionParams
from .repair import BudgetForm, to_budget


def _label_points(
    points: dict[str, int], steps: Sequence[StepRow], prompts: Mapping[str, str]
) -> dict[str, str]:
    """Label each fork point with the number of steps, including spawns, that a fork from it would repeat."""
    kept = [0, *accumulate(not is_reserved(step.name) or step.name.startswith(SPAWN) for step in steps)]
    labels = {}
    for name, index in points.items():
        labels[name] = sanitize(label_step(label_point(name), prompts)) or gettext(
            "After the last recorded step"
        )
        if count := kept[-1] - kept[index]:
            text = ngettext("%(name)s (repeats %(count)s step)", "%(name)s (repeats %(count)s steps)", count)
            labels[name] = text % {"name": labels[name], "count": format_number(count)}
    return labels


class ForkForm(BudgetForm):
    """A form for the fork point and the fork's budget. The button in the timeline preselects the step.

    Attributes:
        refusal: Why the user may not fork the job from any step, or an empty string.
        warnings: Sentences about the final work that the fork repeats, and about the other jobs that it concerns.
        repeats: The finished work that a fork from the selected step does again.
        listed_step: That step, quoted. If the page submits another that repeats work, it is shown again.
    """

    step = forms.ChoiceField(label=_("Run again from"), required=False)
    force = forms.BooleanField(
        label=_("Keep results that may have been undone"),
        help_text=_(
            "Select this only if the results of the earlier steps still hold. The fork never runs the "
            "compensations that it keeps, even for a step that it runs again."
        ),
        required=False,
    )
    replace = forms.BooleanField(
        label=_("Replace the original"),
        help_text=_(
            "Cancels the original without running its finally blocks. The fork starts after the compensations "
            "for the work that it repeats. Otherwise both jobs run."
        ),
        required=False,
    )
    confirm = forms.BooleanField(
        label=_("Repeat final work"),
        help_text=_("Nothing has undone this work, so the fork does it a second time."),
    )

    field_order = ("step", "replace", "force", "confirm", "usd", "tokens")
    refusal = ""

    def __init__(self, data: Any = None, **options: Any) -> None:
        super().__init__(data, **options)
        steps = client.get_steps(self.job.id)
        points = {**list_points(self.job, steps), "": len(steps)}
        self.initial["step"] = requested = unquote(self.request.POST.get("step", ""))
        self.facts = JobFacts.of_row(self.job, with_payloads=has_perm(self.request, "view_job_payload"))
        self.warnings = list_fork_warnings(self.facts, HTML)
        self.initial["replace"] = not (self.job.workflow_id or self.job.parent_id)
        advice = advise(self.facts, HTML)
        sentences = [one for one in advice.sentences if one not in self.warnings]
        advised = [one.point for one in advice.suggestions if one.point and not one.force]
        if advised and not self.initial["step"]:
            self.initial["step"] = advised[0]
        if not can_answer(self.request):
            points = self._omit_decided(points, count_undecided(steps))
        readable = steps if self.facts.with_payloads else ()
        choices = _label_points(points, steps, find_prompts((step.name, step.value) for step in readable))
        undone = list_undone(steps)
        ran = [step for step in undone if step.name not in self.facts.holders]
        first = min(points, key=points.__getitem__, default="")
        can_start_afresh = bool(ran) and not describe_repeated(self.facts, HTML, first or None)
        if can_start_afresh and not any(find_undone_step(step.name) for step in ran):
            self._start_afresh(first, ran)
        elif sentences and not self.fields["step"].help_text:
            self.fields["step"].help_text = HTML.join(" ", sentences)
        elif not undone and list_compensations(steps) and not self.fields["step"].help_text:
            self.fields["step"].help_text = _(
                "The compensations that were declared before this step also cover the fork. Each runs at most "
                "once, even if it undoes a step that the fork runs again."
            )
        # Without a step or force, a fork starts at the first step that was undone.
        self._default_repeats = describe_repeated(self.facts, HTML, None)
        is_preselected = not requested or self.initial["step"] != requested
        if is_preselected and describe_repeated(self.facts, HTML, self.initial["step"] or None):
            later = (one.point for one in advice.suggestions if one.point in choices)
            self.initial["step"] = next(later, None) or ""
            if "" not in choices:
                choices = {**dict(BLANK_CHOICE_DASH), **choices}
        if not undone:
            del self.fields["force"]
        can_replace = self.job.state in Cancel.states and has_perm(self.request, Cancel.permission)
        if not (can_replace or "replace" in self.data):  # The job may have finished since the page was shown.
            del self.fields["replace"]
            if self.job.state in Cancel.states:
                self.warnings.append(gettext("The original continues, so both jobs do the remaining work."))
        self.fields["step"].choices = list(choices.items())  # type: ignore[attr-defined]
        usd, tokens = self.job.budget_usd_micros, self.job.budget_tokens
        if is_over_budget(self.job):  # The same limits could stop the fork too.
            usd = None if usd is None else suggest_limit(usd, self.job.spent_usd_micros)
            tokens = None if tokens is None else suggest_limit(tokens, self.job.spent_tokens)
        if usd is not None:
            self.initial["usd"] = format_amount(to_dollars(usd))
        self.initial["tokens"] = tokens
        for name in self.fields.keys() - {"step", "replace", "force", "confirm"}:
            self.fields[name].required = False
            self.fields[name].help_text = _("The budget covers only the steps that the fork runs.")
        self._list_repeats(steps, self["step"].value() or "")

    def clean_replace(self) -> bool:
        if self.cleaned_data["replace"] and not has_perm(self.request, Cancel.permission):
            raise forms.ValidationError(gettext("Replacing a job requires permission to cancel jobs."))
        return bool(self.cleaned_data["replace"])

    def _list_repeats(self, steps: Sequence[StepRow], point: str) -> None:
        self.listed_step, self.repeats = quote(point), []
        force = bool(point or self.data.get("force") or self._default_repeats)
        refusal = ""
        with suppress(InvalidInput):  # clean() reports it.
            start, kept = cut_history(self.job, steps, point or None, force=force)
            refusal = describe_final_work(self.job.id, (step.name for step in kept))
            repeats = list_repeats(self.facts, steps, kept)
            self.repeats = list(map(sanitize, repeats))
            text = (
                gettext("A fork from {name} repeats this work")
                if start
                else gettext("The fork repeats this work")
            )
            self.repeats_heading = text.format(name=sanitize(label_point(start or "")))
        if final := describe_repeated(self.facts, HTML, point or None, force=force) or sanitize(refusal):
            self.warnings.insert(0, final)
        if not refusal:
            del self.fields["confirm"]

    def _start_afresh(self, first: str, undone: Sequence[StepRow]) -> None:
        """Name the job's compensations, and preselect the point from which a fork reuses nothing."""
        names = ", ".join(dict.fromkeys(get_step_name(step.name) for step in undone))
        text = gettext(
            "This job’s work may have been undone by {names}. Fork it from the beginning to reuse nothing."
        )
        self.fields["step"].help_text = format_html(text, names=format_name(names))
        if not self.initial["step"]:
            self.initial["step"] = first

    def _omit_decided(self, points: dict[str, int], undecided: int) -> dict[str, int]:
        """Return the points from which a fork reuses no approval's decision, and explain any omissions."""
        allowed = {name: kept for name, kept in points.items() if kept <= undecided}
        if job_id := find_decided_predecessor(self.job):
            text = gettext(
                "This job may depend on an approval in job {}, which a fork would not ask for again. Only "
                "someone who may answer approvals can fork it."
            )
            self.refusal = format_html(text, link(job_id, page_url("job_change", job_id)))
        elif allowed != points:
            self.fields["step"].help_text = _(
                "A fork from a later step could reuse an approval’s decision, which requires permission to "
                "answer approvals. A fork from one of these steps asks again."
            )
            if self.initial["step"] not in allowed:
                self.initial["step"] = max(allowed, key=allowed.__getitem__, default="")
            self.fields["step"].required = True
        return allowed

    def offers_all_limits(self, job: JobRow) -> bool:
        return bool(get_ancestors(job))

    def clean(self) -> dict[str, Any]:
        data = self.cleaned_data
        if self.refusal:
            raise forms.ValidationError(self.refusal)
        if not self.errors:
            if self._default_repeats and not (data["step"] or data.get("force")):
                text = gettext("Select a step, or keep the results that may have been undone.")
                raise forms.ValidationError(HTML.join(" ", (self._default_repeats, text)))
            try:
                prepare_fork(self.job.id, data["step"] or None, to_budget(data), **_to_flags(data))
            except BelayError as error:
                raise forms.ValidationError(sanitize(str(error))) from error
            if self.repeats and self.data.get("listed_step", self.listed_step) != self.listed_step:
                raise forms.ValidationError(
                    gettext("Check the work that a fork from this step repeats, and confirm again.")
                )
        return data


def _to_flags(params: ActionParams) -> dict[str, bool]:
    return {name: params.get(name, False) for name in ("force", "replace")}


def fork(job_id: int, params: ActionParams) -> None:
    """Fork a job, and add the new job's ID to ``params`` as ``created``."""
    # Unlike client.fork(), this forks the row that the form has checked, even if it has continued.
    flags = _to_flags(params) | {"confirm": params.get("confirm", False)}
    insertion = insert_fork(job_id, params["step"] or None, to_budget(params), **flags)
    params["created"] = client.JobHandle.of_insertion(insertion).id


def describe_fork(params: ActionParams) -> str:
    if params["step"]:
        text = gettext("Forked from step %(step)s as job %(created)s.") % (
            params | {"step": label_point(params["step"])}
        )
    else:
        text = gettext("Forked as job %(created)s.") % params
    return text + " " + gettext("The fork replaces this job.") if params.get("replace") else text
