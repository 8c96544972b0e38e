"""Decide how a failed or cancelled job can be finished. An action comes first only if it can work."""

from bisect import bisect_left
from collections.abc import Collection, Sequence

from django.utils.translation import gettext as _

from django_belay.contract.actions import Retry
from django_belay.contract.doom import DOOMED
from django_belay.contract.error_entry import MISMATCH
from django_belay.records import cleanup, resumption
from django_belay.records.compensations import find_undone_step, get_step_name
from django_belay.records.fork import failed_steps, list_points
from django_belay.records.handled_error import HandledError, find_handled_error
from django_belay.records.lines import successor_key
from django_belay.records.messages import get_first_id
from django_belay.records.replacement import list_originals
from django_belay.records.reserved import CLEANUP
from django_belay.records.succession import Succession, get_replacing_id

from . import causes, handled_errors
from .advice import Advice, Suggestion
from .errors import MISMATCHES, get_last_error, has_error, needs_code_change
from .facts import JobFacts, is_over_budget
from .final_work import repeats_final_work, withhold_forks
from .gaps import advise_after_restore
from .style import Style
from .waits import MAX_LISTED, MAX_NAME_LOOKUPS


class Recovery:
    """A builder for the advice about a stopped job. Each ``_for_*`` method handles one obstacle to a plain retry."""

    def __init__(self, facts: JobFacts, style: Style) -> None:
        self.facts, self.style, self.job = facts, style, facts.job
        self.error = get_last_error(facts.job)

    def advise(self) -> Advice:
        dismiss = Suggestion("dismiss", self.job)
        if self.job.is_erased:
            return Advice([dismiss])
        if self.job.state == "cancelled" and (newer_id := get_replacing_id(self.job.errors)):
            newer = self.facts.jobs.filter(pk=newer_id).only("state").first()
            return Advice([Suggestion("open_job", newer) if newer else dismiss])
        advice = (
            self._for_other_job()
            or self.for_cleanup_job()
            or advise_after_restore(self.facts, self.style)
            or self._for_cleanup()
            or self._for_unstarted_fork()
            or self._for_handler()
            or self.for_code()
            or self._for_budget()
            or self._for_timeout()
            or self._for_children()
            or self._for_caught_failure()
            or Advice([self._retry(), dismiss], self._describe_path())
        )
        if self.facts.awaits_compensations and cleanup.COMPENSATING not in self.facts.markers:
            text = _(
                "Its compensations are about to start, which changes how it can be finished. Check again afterwards."
            )
            advice = advice._replace(sentences=[*advice.sentences, text])
        return self._for_held_key(advice) or self._for_busy_children(advice) or self.check_kind(advice)

    def for_code(self) -> Advice | None:
        """Advise on an error that every attempt repeats. The job may still have attempts left."""
        if not needs_code_change(self.job):
            return None
        again = self._retry() if self.job.state in Retry.states else Suggestion("run_now", self.job)
        if not has_error(self.job, *MISMATCHES):
            return Advice([again], [self._describe_change()], needs_change=True)

        again = again._replace(condition="If you have reverted a change to the code")
        recorded, called = self.error.get(MISMATCH) or (None, None)
        fork = self._fork(recorded)
        if repeats_final_work(self.facts, fork):
            return self._withhold(Advice([again, fork], needs_change=True), self._describe_revert())
        # Code that takes another branch could skip work in a fork too.
        has_same_call = recorded is not None and recorded == called == fork.point
        if (
            has_same_call
            and self.job.state in Retry.states
            and not causes.may_mismatch_again(self.facts, fork)
        ):
            text = _(
                "A retry fails in the same way, unless you revert a change to the code. A fork from {name} uses the "
                "new arguments, so check that they cover all the remaining work."
            )
            return Advice([fork, again], [self._format(text, str(fork.point))])
        fork = fork._replace(condition="If you have fixed the code")
        return Advice([again, fork], [self._describe_change()], needs_change=True)

    def check_kind(self, advice: Advice) -> Advice:
        """Put a deployment before the advice, if no worker can run the job."""
        if not self.facts.is_unknown_kind:
            return advice
        text = _("It cannot run until a worker of its queue has its code.")
        return advice._replace(sentences=[*advice.sentences, text], needs_change=True)

    def _describe_change(self) -> str:
        if has_error(self.job, *MISMATCHES):
            return _(
                "Its code must change. If a deployment caused the error, revert the change before the next attempt. "
                "Otherwise fix the code as the error says, and fork the job."
            )
        if has_error(self.job, "InvalidInput"):
            return _(
                "A retry or a fork has the same input, so its code must change to accept it. "
                "Otherwise enqueue a new job."
            )
        return _("Its code or settings must change, because every attempt raises this error.")

    def _describe_revert(self) -> str:
        return _("Its code must match its step history. If a deployment caused the error, revert the change.")

    def _for_unstarted_fork(self) -> Advice | None:
        """Advise on a fork that gave up waiting for its original. Its error says why."""
        if not self.facts.is_unstarted_fork:
            return None
        kept = {step.name for step in self.facts.history}
        for original in list_originals(self.facts.history):
            other = self.facts.jobs.filter(pk=original.job_id).only("state").first()
            if other is None or not original.is_replaced:
                continue
            if original.may_have_undone(handled_errors.read_steps(other), kept):
                return self._withhold(Advice([self._fork()]))
        return Advice([Suggestion("fork", self.job)]) if self.job.state == "failed" else None

    def _for_other_job(self) -> Advice | None:
        job = self.job
        if job.state == "cancelled" and job.workflow_id and self.error.get("reason") == DOOMED:
            return self._for_dependencies()
        abort = cleanup.Cancellation.handled_by(job.kind, job.unique_key)
        if abort is None:
            return None
        is_interrupted = not cleanup.is_compensating(job) and causes.have_steps(
            self.facts, [abort.job_id], [cleanup.INTERRUPTED]
        )
        if is_interrupted or self.facts.is_obsolete_cleanup:
            return Advice([Suggestion("dismiss", job)], [_("This cleanup cannot run again.")])
        return None

    def _for_dependencies(self) -> Advice:
        job, names = self.job, self.job.wf_deps or []
        members = self.facts.jobs.in_workflow(job.workflow_id).filter(wf_name__in=names[:MAX_NAME_LOOKUPS])
        states = dict(members.order_by("pk").values_list("wf_name", "state"))
        fatal = Retry.states.difference(job.wf_ignore or ())
        workflow = Suggestion("open_workflow", job)
        for name, state in states.items():
            if state in fatal:
                return Advice([workflow], [self._format(_("Its dependency {name} did not succeed."), name)])
        suggestions = [Suggestion("retry", job), workflow] if states.keys() == set(names) else [workflow]
        return Advice(suggestions, [_("One of its dependencies had failed or been cancelled.")])

    def for_cleanup_job(self) -> Advice | None:
        """Lead to a cleanup job that has started and has not succeeded."""
        if self.facts.markers.isdisjoint(cleanup.CLEANED_UP):
            return None
        for other in self.facts.cleanup_jobs:
            if other.state == "failed" and other.is_dismissed:
                continue  # Someone has undone the work in another way.
            if other.state in Retry.states:
                text = _(
                    "Its cleanup job {name} did not succeed, so its work may be partly undone. Finish that job first."
                )
            elif other.state != "succeeded":
                text = _(
                    "Its cleanup job {name} has not finished. Wait for it before you continue or fork this job."
                )
            else:
                continue
            return Advice([Suggestion("open_job", other)], [self._format(text, str(other.pk))])
        return None

    def _for_cleanup(self) -> Advice | None:
        if self.facts.markers.isdisjoint(cleanup.CLEANED_UP):
            return None
        undone = [find_undone_step(name) for name in self._list_compensated()]
        can_keep_steps = cleanup.STARTED not in self.facts.markers and not has_error(self.job, *MISMATCHES)
        if can_keep_steps and (any(undone) or self.facts.holders):
            advice = self._fork_after_undo(undone)
        elif can_keep_steps and self.facts.can_resume:
            advice = self._offer_both_ways()
        else:
            advice = Advice([self._fork(), Suggestion("dismiss", self.job)], self._describe_undone(undone))
        if has_error(self.job, *MISMATCHES):
            text = _(
                "A fork runs the current code. Unless a deployment caused the error, that code must change first."
            )
            fork = self._fork()._replace(
                condition="If a deployment caused the error, or you have fixed the code"
            )
            advice = Advice([fork], [*advice.sentences, text])
        elif needs_code_change(self.job):
            advice = advice._replace(
                sentences=[*advice.sentences, self._describe_change()], needs_change=True
            )
        return self._for_final_work(advice)

    def _for_final_work(self, advice: Advice) -> Advice:
        """Replace a fork that starts again after a cleanup or a handler, if it would repeat final work.

        The job can then only go on with results that may have been undone, which a person must judge.
        """
        unsafe = [one for one in advice.suggestions if repeats_final_work(self.facts, one)]
        if not unsafe:
            return advice
        others = (one for one in advice.suggestions if one not in unsafe and one.name != "dismiss")
        onward = next(others, None) or self._fork_after_final_work()
        if onward is None or onward.name == "open_job":
            return self._withhold(Advice([*filter(None, [onward]), *unsafe]))
        sentences = []
        if names := self._read_other_calls(onward)[1]:
            text = _(
                "When it stopped, it ran {name}. Continue it with its finished steps only if its remaining work "
                "needs nothing that this undid, or once you have restored that yourself."
            )
            sentences.append(self._format(text, names))
            onward = onward._replace(condition=f"If {names} undid nothing that the remaining work needs")
        needs_change = needs_code_change(self.job)
        if needs_change:
            is_mismatch = has_error(self.job, *MISMATCHES)
            sentences.append(self._describe_revert() if is_mismatch else self._describe_change())
        return self._withhold(Advice([onward, *unsafe], needs_change=needs_change), *sentences)

    def _fork_after_final_work(self) -> Suggestion | None:
        """Return a fork that keeps the final work, and runs the failed work and the later undone steps again."""
        if cleanup.STARTED in self.facts.markers or cleanup.COMPENSATING not in self.facts.markers:
            return None

        def is_safe(call: str | None) -> bool:
            return not repeats_final_work(self.facts, Suggestion("fork", self.job, point=call, force=True))

        points = list_points(self.job, self.facts.history)
        calls = [*map(find_undone_step, self._list_compensated()), *failed_steps(self.job)[-1:]]
        ordered = sorted((call for call in calls if call and call in points), key=points.__getitem__)
        # A later fork keeps more, so the safe points come last.
        first_safe = bisect_left(ordered, True, key=is_safe)
        fork = self._fork_before_failures(self._read_other_calls()[0], *ordered[first_safe:])
        return fork._replace(force=True) if is_safe(fork.point) else None

    def _list_compensated(self) -> Sequence[str]:
        return self.facts.compensations if cleanup.COMPENSATING in self.facts.markers else []

    def _describe_undone(self, undone: Collection[str | None]) -> list[str]:
        holder = max(self.facts.holders.values(), default=None)
        if any(undone):
            text = _("Its work was undone from {name} on, so it can be forked but not retried.")
            sentences = [self._format(text, list(filter(None, undone))[-1])]
        elif undone or not holder or cleanup.STARTED in self.facts.markers:
            sentences = [_("Its work may have been undone, so it can be forked but not retried.")]
        else:
            sentences = [_("It can be forked but not retried.")]
        if holder:
            text = _("The compensations that it shares with job {name} have not run.")
            sentences.append(self._format(text, str(holder)))
        return sentences

    def _offer_both_ways(self) -> Advice:
        """Advise on a job whose ``ctx.on_abort()`` calls have run, which may or may not have undone anything."""
        handled, names = self._read_other_calls()
        is_stuck = not handled.can_force if handled else bool(causes.find_caught_failure(self.facts))
        if not (is_stuck or causes.find_lost_spawn(self.facts) or causes.find_timed_out_wait(self.facts)):
            onward = self._retry("retry_compensated")
        else:
            onward = self._fork_before_failures(handled)._replace(force=True)
        text = _(
            "When it stopped, it ran {name}. If that undid nothing, continue the job with its finished steps. "
            "If it undid any of them, fork the job from the beginning."
        )
        return self._choose(onward, names, self._format(text, names))

    def _fork_after_undo(self, undone: Collection[str | None]) -> Advice:
        handled, names = self._read_other_calls()
        fork = self._fork_before_failures(handled, *undone)
        fork = fork._replace(force=None in undone or bool(self.facts.holders))
        sentences = self._describe_undone(undone)
        if names:
            text = _(
                "It also ran {name}. If that undid earlier work, fork the job from the beginning instead."
            )
            return self._choose(fork, names, *sentences, self._format(text, names))
        # A job that shares the work and has not been aborted also does the rest of it.
        holders = self.facts.jobs.filter(pk__in=set(self.facts.holders.values())).exclude(
            state__in=Retry.states
        )
        if holder := holders.only("state").last():
            return Advice([Suggestion("open_job", holder), fork], sentences)
        return Advice([fork, Suggestion("dismiss", self.job)], sentences)

    def _read_other_calls(self, onward: Suggestion | None = None) -> tuple[HandledError | None, str]:
        """Return what a compensated job's handler did, and the names of the calls that may have undone anything.

        Those include the undos of the steps that the fork ``onward`` keeps.
        """
        steps = self.facts.history
        handled = find_handled_error(self.job, resumption.without_marker(steps))
        kept = causes.list_kept(self.facts, onward) if onward and onward.name == "fork" else []
        undoable = {None, *(step.name for step in kept)}
        calls = [
            get_step_name(name) for name in self._list_compensated() if find_undone_step(name) in undoable
        ]
        calls = list(dict.fromkeys([*(handled.calls if handled else ()), *calls]))
        return handled, ", ".join(calls[:MAX_LISTED]) + (", …" if len(calls) > MAX_LISTED else "")

    def _fork_before_failures(self, handled: HandledError | None, *calls: str | None) -> Suggestion:
        """Return a fork from the earliest of these calls and of the failures that it would otherwise keep."""
        failure = (
            (handled.fork_point or next(iter(handled.calls), None))
            if handled
            else causes.find_caught_failure(self.facts)
        )
        children = self.facts.failed_descendants if causes.needs_children(self.facts) else ()
        spawn = causes.find_lost_spawn(self.facts) or causes.find_spawn(
            self.facts, set(map(get_first_id, children))
        )
        points = list_points(self.job, self.facts.history)
        wait = causes.find_timed_out_wait(self.facts)
        known = [call for call in (*calls, failure, spawn, wait) if call and call in points]
        point = min(known, key=points.__getitem__, default=None)
        return self._fork(point) if handled else Suggestion("fork", self.job, point=point)

    def _describe_path(self) -> list[str]:
        """Say if the job stopped in a step that it may only have called because of an earlier failure."""
        if not (failed_steps(self.job) and self.facts.has_caught_failures):
            return []
        text = _(
            "It continued after {name} failed. A retry takes the same path, and may end with that error."
        )
        call = causes.find_failure_in(self.facts, [])
        return [self._format(text, call)] if call else []

    def _for_handler(self) -> Advice | None:
        handled = self.facts.handled
        if handled is None:
            return None
        onward = self._retry("rerun") if handled.can_force else self._fork(handled.fork_point)
        sentences = (
            handled_errors.explain(handled, self.style),
            handled_errors.describe_retry_hint(self.style),
        )
        advice = self._choose(onward, handled.list_calls() or "its exception handler", *sentences)
        if needs_code_change(self.job):
            advice = advice._replace(sentences=[*sentences, self._describe_change()], needs_change=True)
        return self._for_final_work(advice)

    def _choose(self, onward: Suggestion, calls: str, *sentences: str) -> Advice:
        """Offer to go on and to start again, unless they are the same."""
        afresh = self._fork()
        if onward._replace(force=False) == afresh:
            return Advice([afresh, Suggestion("dismiss", self.job)], sentences)
        both = [
            onward._replace(condition=f"If {calls} undid nothing"),
            afresh._replace(condition=f"If {calls} undid earlier work"),
        ]
        return Advice(both, sentences, is_choice=True)

    def _for_budget(self) -> Advice | None:
        if is_over_budget(self.job):
            return Advice([Suggestion("retry_budget", self.job)])
        if self.error.get("error") == "budget_exceeded" and self.facts.exhausted_ancestor:
            # A cleanup job's own limit replaces those of its ancestors.
            job = self.job if self.job.kind.startswith(CLEANUP) else self.facts.exhausted_ancestor
            return Advice([Suggestion("retry_budget", job)])
        return None

    def _for_timeout(self) -> Advice | None:
        wait = causes.find_timed_out_wait(self.facts)
        if wait is None:
            return None
        cause = _("The timeout is recorded, so a retry fails in the same way.")
        sentences = [cause, self._format(_("Fork the job from {name} to wait again."), wait)]
        return self._withhold(Advice([self._fork(wait), Suggestion("dismiss", self.job)], sentences), cause)

    def _for_children(self) -> Advice | None:
        inspect = [Suggestion("open_children", self.job)] if self.facts.failed_descendants else []
        spawn = causes.find_lost_spawn(self.facts)
        if spawn and self._needs_new_children():
            text = _(
                "A retry cannot get the results of its child jobs. Fork this job from {name} to start new ones."
            )
            advice = Advice([self._fork(spawn), *inspect], [self._format(text, spawn)])
            return self._withhold(advice, _("A retry cannot get the results of its child jobs."))
        if spawn:
            text = _(
                "A retry alone cannot get the results of its child jobs. Finish them first if that is possible, "
                "or fork this job from {name} to start new ones."
            )
            advice = Advice([*inspect, self._fork(spawn)], [self._format(text, spawn)])
            return self._withhold(
                advice, _("Finish its child jobs first if that is possible, and then retry it.")
            )
        retry = self._retry()
        if not retry.with_children:
            return None
        text = _("Some of its child jobs did not succeed. Retry them with it.")
        return Advice([retry, *inspect], [text])

    def _needs_new_children(self) -> bool:
        """Return whether a child is gone, or could only be finished by a fork, which its parent would not see."""
        facts = self.facts
        child = facts.read_relative(causes.find_blocked_child(facts))
        if (
            child is None
            or child.fork_id
            or causes.have_undos_run(facts, [one.pk for one in facts.failed_descendants])
        ):
            return True
        return Recovery(child, self.style).advise().suggestions[0].name in ("fork", "dismiss")

    def _for_caught_failure(self) -> Advice | None:
        point = causes.find_caught_failure(self.facts)
        if point is None:
            return None
        text = _(
            "It continued after {name} failed, so a retry gets the same failure. If that caused this error, fork "
            "the job from there. Otherwise retry it."
        )
        fork, sentences = self._fork(point), [self._format(text, point)]
        cause = self._format(_("It continued after {name} failed, so a retry gets the same failure."), point)
        if point in failed_steps(self.job):
            return self._withhold(Advice([fork], sentences), cause)
        both = [
            fork._replace(condition=f"If the failure of {point} caused this error"),
            self._retry()._replace(condition="If the error has another cause"),
        ]
        otherwise = _("If its error has another cause, retry it.")
        return self._withhold(Advice(both, sentences, is_choice=True), cause, otherwise)

    def _for_held_key(self, advice: Advice) -> Advice | None:
        job, first = self.job, advice.suggestions[0]
        if not (first.name.startswith("retry") and job.unique_mode == "incomplete" and job.unique_key):
            return None
        keys = job.unique_key, Succession.read(job.meta).key or successor_key(job.unique_key)
        holders = self.facts.jobs.incomplete().filter(unique_key__in=keys, unique_mode="incomplete")
        holder = holders.exclude(pk=job.pk).only("state").first()
        if holder is None:
            return None
        text = _("It cannot be retried while job {name} has its unique key.")
        suggestions = [Suggestion("open_job", holder), Suggestion("dismiss", job)]
        return Advice(suggestions, [self._format(text, str(holder.pk))])

    def _for_busy_children(self, advice: Advice) -> Advice | None:
        first = advice.suggestions[0]
        if first.name != "fork" or not self.facts.children.pending:
            return None
        unfinished = self.facts.jobs.children_of(self.job.pk).incomplete().only("meta")[:MAX_LISTED]
        spawn = causes.find_spawn(self.facts, set(map(get_first_id, unfinished)))
        if spawn not in {step.name for step in causes.list_kept(self.facts, first)}:
            return None
        text = _("Its child jobs must finish before it can be forked.")
        return Advice([Suggestion("open_children", self.job)], [*advice.sentences, text])

    def _retry(self, name: str = "retry") -> Suggestion:
        with_children = causes.needs_children(self.facts) and bool(self.facts.failed_descendants)
        return Suggestion(name, self.job, with_children=with_children)

    def _fork(self, point: str | None = None) -> Suggestion:
        """Return a fork from a point or, if the history has no such point, from the beginning."""
        points = list_points(self.job, self.facts.history)
        if point not in points:
            point = min(points, key=points.__getitem__, default=None)
        return Suggestion("fork", self.job, point=point)

    def _withhold(self, advice: Advice, *sentences: str) -> Advice:
        return withhold_forks(self.facts, self.style, advice, *sentences)

    def _format(self, text: str, name: str) -> str:
        return self.style.format(text, name=self.style.name(name))
