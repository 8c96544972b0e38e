"""Keep the advice from forks that repeat final work, in the job or in its descendants. See ``records.final_work``."""

from collections.abc import Iterator, Sequence
from typing import Final

from django.utils.translation import gettext as _

from django_belay.exceptions import InvalidInput
from django_belay.models import Step
from django_belay.records.compensations import WITHDRAWN, find_undone_step, get_step_name
from django_belay.records.final_work import list_repeated, list_withdrawn
from django_belay.records.fork import cut_history
from django_belay.records.reserved import SPAWN

from .advice import Advice, Suggestion
from .facts import JobFacts
from .handled_errors import read_steps
from .style import Style
from .values import decode
from .waits import MAX_LISTED

#: The number of child jobs per query, and of the generations of descendants that are searched.
_BATCH: Final = 10_000
_MAX_DEPTH: Final = 10


def describe_repeated(facts: JobFacts, style: Style, point: str | None, *, force: bool = False) -> str:
    """Say which final work a fork would repeat. Return an empty string if it repeats none."""
    try:
        start, kept = cut_history(facts.job, facts.history, point, force=force or point is not None)
    except InvalidInput:
        return ""
    names = {step.name for step in kept}
    labels = [_label(call, style) for call in list_repeated(facts.history, names)]
    if not labels:
        spawns = [one for one in facts.history if one.name.startswith(SPAWN) and one.name not in names]
        ids = [pk for one in spawns if isinstance(value := decode(one.value), list) for pk in value]
        labels = _label_in_descendants(facts, style, ids)
    if not (labels and start):
        return ""
    listed = style.join(", ", [*labels[:MAX_LISTED], *(["…"] if len(labels) > MAX_LISTED else [])])
    text = _("A fork from {name} would repeat work whose undo was withdrawn: {work}.")
    return style.format(text, name=style.name(start), work=listed)


def repeats_final_work(facts: JobFacts, one: Suggestion) -> bool:
    return one.name == "fork" and bool(describe_repeated(facts, Style(), one.point, force=one.force))


def withhold_forks(facts: JobFacts, style: Style, advice: Advice, *sentences: str) -> Advice:
    """Return the advice unless it has a fork that repeats final work. Otherwise drop that fork and explain why.

    ``sentences`` then replace those of the advice, which lead to the fork.
    """
    unsafe = [one for one in advice.suggestions if repeats_final_work(facts, one)]
    if not unsafe:
        return advice
    others = [one for one in advice.suggestions if one not in unsafe and one.name != "dismiss"]
    reason = describe_repeated(facts, style, unsafe[0].point, force=unsafe[0].force)
    by_hand = (
        _("If the job cannot continue, do its remaining work yourself.")
        if others
        else _("Check its steps, and do its remaining work yourself.")
    )
    dismiss = Suggestion("dismiss", facts.job, condition="Once you have done its remaining work")
    return advice._replace(
        suggestions=[*others, dismiss],
        sentences=[reason, *sentences, by_hand],
        is_choice=any(one.condition for one in others) and not advice.needs_change,
    )


def _label(declaration: str, style: Style) -> str:
    if call := find_undone_step(declaration):
        return style.format(_("step {name}"), name=style.name(call))
    return style.format(_("the work of compensation {name}"), name=style.name(get_step_name(declaration)))


def _label_in_descendants(facts: JobFacts, style: Style, child_ids: Sequence[int]) -> list[str]:
    """Describe the final work of one of these jobs or of their descendants."""
    for job_id in _iter_withdrawing(facts, child_ids):
        job = facts.jobs.filter(pk=job_id).only("pk").first()
        text, name = _("{work} in job {name}"), style.name(str(job_id))
        if withdrawn := list_withdrawn(read_steps(job) if job else []):
            return [style.format(text, work=_label(call, style), name=name) for call in withdrawn]
    return []


def _iter_withdrawing(facts: JobFacts, child_ids: Sequence[int]) -> Iterator[int]:
    withdrawals = Step.objects.using(facts.job._state.db).filter(name__startswith=WITHDRAWN).order_by()
    for start in range(0, len(child_ids), _BATCH):
        generation = facts.jobs.filter(pk__in=child_ids[start : start + _BATCH]).order_by().values("pk")
        for _depth in range(_MAX_DEPTH):
            found = withdrawals.filter(job_id__in=generation).values_list("job_id", flat=True)
            yield from found.distinct()[:MAX_LISTED]
            generation = facts.jobs.filter(parent_id__in=generation).order_by().values("pk")
            if not generation.exists():
                break
