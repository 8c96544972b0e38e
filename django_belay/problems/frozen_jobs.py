"""Report the jobs that are frozen because their code doesn't match their step history, or by an accident."""

from collections import defaultdict
from collections.abc import Collection
from dataclasses import dataclass
from datetime import datetime
from typing import Final

from django.db.models import Count, Exists, Max, Min, OuterRef, Q
from django.utils.translation import gettext as _
from django.utils.translation import ngettext

from django_belay._api.formatting import format_number
from django_belay._api.timezones import to_utc
from django_belay.contract.outcome import ACCIDENT, DIFFERENCE, HANDLER_STEP, MISMATCH_SCOPE, NO_RERUN
from django_belay.failures import stored_jobs
from django_belay.models import Step
from django_belay.problems.base import Link, Problem, format_name
from django_belay.problems.code_versions import OtherPath, find_other_path
from django_belay.queries.blocked_jobs import HeldUp, SerialHold, count_held_up
from django_belay.queries.last_error import LastError
from django_belay.records.legacy import NEEDS_REVIEW
from django_belay.records.reserved import GAP
from django_belay.records.unfreezing import CHILD_ACCIDENT, WAITED_AT_CAP, is_early_error
from django_belay.utils.printable import printable
from django_belay.utils.shell import format_option

#: The most groups to compare with other jobs, which takes up to four queries each.
MAX_COMPARED_GROUPS: Final = 10


@dataclass(slots=True, kw_only=True, frozen=True)
class MismatchGroup:
    """The frozen jobs of one kind that have the same difference or accident, and therefore the same ``await_scope``."""

    kind: str
    scope: str
    count: int
    difference: str
    queue: str | None
    held_up: HeldUp
    #: How many of them a restore of the journal may have left with an incomplete step history.
    restored: int = 0
    is_accident: bool = False
    holds_turn: bool = False
    is_rerun_refused: bool = False
    #: Whether their errors name a handler's step. The name may contain data, so a problem doesn't have it.
    has_handler_step: bool = False
    last_frozen: datetime | None = None
    #: An unfinished job that has run under another version of the code than theirs.
    other_path: OtherPath | None = None


def find_mismatch_groups(queues: Collection[str]) -> list[MismatchGroup]:
    """Return the groups in the given queues, largest first."""
    jobs = stored_jobs().order_by()
    # Frozen and held jobs share an index that starts with the queue. PostgreSQL may read all of it
    # unless the query names the queues.
    frozen = jobs.auto_frozen().filter(queue__in=queues)
    totals = frozen.values_list("kind", "await_scope")
    restored = Count("pk", filter=Q(Exists(Step.objects.filter(job_id=OuterRef("pk"), name=GAP))))
    columns = Count("pk"), Min("pk"), Min("queue"), Max("queue"), Max("ready_at")  # A freeze sets the last.
    rows = list(totals.annotate(*columns, restored=restored))
    if not rows:
        return []
    examples = jobs.filter(pk__in=[row[3] for row in rows])
    keys = DIFFERENCE, ACCIDENT, NO_RERUN, NEEDS_REVIEW, HANDLER_STEP
    parts = {part: LastError("errors", part=part) for part in keys}
    causes = defaultdict(
        dict, {entry["pk"]: entry for entry in examples.values("pk", hold=SerialHold("meta"), **parts)}
    )
    held_up = count_held_up(jobs, frozen)
    largest = [row[3] for row in sorted(rows, key=lambda row: -row[2]) if not causes[row[3]].get(ACCIDENT)]
    compared = jobs.filter(pk__in=largest[:MAX_COMPARED_GROUPS]).defer("input", "meta", "result")
    other_paths = {job.pk: find_other_path(jobs, job) for job in compared}
    groups = (
        MismatchGroup(
            kind=kind,
            scope=scope,
            count=count,
            difference=causes[job_id].get(DIFFERENCE, ""),
            queue=first_queue if first_queue == last_queue else None,
            held_up=held_up.get((kind, scope), HeldUp()),
            restored=restored_count,
            is_accident=bool(causes[job_id].get(ACCIDENT)),
            holds_turn=bool(causes[job_id].get("hold")),
            is_rerun_refused=any(map(causes[job_id].get, (NO_RERUN, NEEDS_REVIEW))),
            has_handler_step=bool(causes[job_id].get(HANDLER_STEP)),
            last_frozen=to_utc(last_frozen),
            other_path=other_paths.get(job_id),
        )
        for kind, scope, count, job_id, first_queue, last_queue, last_frozen, restored_count in rows
    )
    return sorted(groups, key=lambda group: (-group.count, group.kind, group.scope))


def describe_group(group: MismatchGroup) -> Problem:
    kind = format_name(group.kind)
    summary = ngettext(
        "%(count)s %(kind)s job is frozen because its code doesn't match its step history.",
        "%(count)s %(kind)s jobs are frozen because their code doesn't match their step history.",
        group.count,
    )
    command = {"command": printable(format_command(group.kind))}
    advice = _("Roll back or fix the code, and then run: %(command)s") % command
    open_each = _("Open each job to see how to finish it.")
    if group.is_accident:
        summary = ngettext(
            "%(count)s %(kind)s job is frozen instead of failed, because it has work to undo.",
            "%(count)s %(kind)s jobs are frozen instead of failed, because they have work to undo.",
            group.count,
        )
        if group.holds_turn:
            summary = ngettext(
                "%(count)s %(kind)s job is frozen instead of failed, so that it keeps its turn.",
                "%(count)s %(kind)s jobs are frozen instead of failed, so that they keep their turns.",
                group.count,
            )
        if group.is_rerun_refused:
            advice = open_each
        elif group.has_handler_step:
            text = _(
                "An exception handler called a step, which may have undone some of that work. Fix the cause. "
                "Then run this command, which names the step and says how to resume such jobs: %(command)s"
            )
            advice = text % command
        else:
            advice = _("Fix the cause, and then run: %(command)s") % command
            advice += f" ({describe_give_up_on(group.difference)})"
    elif group.restored == group.count:
        summary = ngettext(
            "%(count)s %(kind)s job is frozen because a restore of the journal left its step history incomplete.",
            "%(count)s %(kind)s jobs are frozen because a restore of the journal left their step history incomplete.",
            group.count,
        )
        advice = open_each
    elif group.difference.startswith(WAITED_AT_CAP):
        summary = ngettext(
            "%(count)s %(kind)s job is frozen because it has an unconfirmed call.",
            "%(count)s %(kind)s jobs are frozen because they have unconfirmed calls.",
            group.count,
        )
        advice = open_each
    elif group.other_path and group.other_path.has_same_input:
        then = _("Then run: %(command)s") % command
        advice = f"{describe_versions(group.other_path.job_id)} {then}"
    elif is_early_error(group.difference):
        summary = ngettext(
            "%(count)s %(kind)s job is frozen because it raised an error before its recorded calls.",
            "%(count)s %(kind)s jobs are frozen because they raised an error before their recorded calls.",
            group.count,
        )
        advice = _("Fix the cause, and then run: %(command)s") % command
    sentences = (
        summary % {"count": format_number(group.count), "kind": kind},
        printable(group.difference),
        describe_held_up(group.held_up),
        advice,
    )
    query = {"state": "mismatched", "kind": group.kind, "await_scope": group.scope}
    key = f"mismatch:{group.kind}:{group.scope.removeprefix(MISMATCH_SCOPE)}"
    link = Link(_("View jobs"), "job_changelist", query=query)
    text = " ".join(filter(None, sentences))
    return Problem(key, "warning", text, (link,), group.queue, last_incident=group.last_frozen)


def describe_give_up_on(difference: str) -> str:
    if difference.startswith(CHILD_ACCIDENT):  # The parent gets another exception than its child raised.
        return _(
            "An expected error belongs in the give_up_on of the child job that raised it, so that both jobs fail and "
            "their work is undone."
        )
    return _(
        "An expected error belongs in the job’s give_up_on, so that it fails the job and undoes its work."
    )


def describe_versions(other_id: int) -> str:
    text = _(
        "Jobs seem to have run under both versions of the code: job %(id)s made other calls at this point. Use "
        "next_call_was() so that the code follows each job’s history. If you roll back instead, such jobs may freeze."
    )
    return text % {"id": other_id}


def format_command(kind: str) -> str:
    """Return the command that resumes the frozen jobs of a kind."""
    return f"belay_jobs unfreeze --auto-frozen {format_option('--kind', kind)}"


def describe_held_up(held_up: HeldUp) -> str:
    """Return a sentence about the jobs that wait for frozen ones, or an empty string if there are none."""
    parents, members, serial, calls = held_up
    texts = (
        ngettext("%(count)s parent job", "%(count)s parent jobs", parents),
        ngettext("%(count)s workflow member", "%(count)s workflow members", members),
        ngettext("%(count)s later serial job", "%(count)s later serial jobs", serial),
        ngettext("%(count)s newer call", "%(count)s newer calls", calls),
    )
    parts = [
        text % {"count": format_number(count)} for text, count in zip(texts, held_up, strict=True) if count
    ]
    return _("This holds up %(jobs)s.") % {"jobs": ", ".join(parts)} if parts else ""
