"""The sentences that say where a job is and why."""

from collections.abc import Iterator, Sequence
from datetime import datetime
from functools import cached_property

from django.utils.translation import gettext as _
from django.utils.translation import ngettext

from django_belay._api.extension_jobs import find_extension
from django_belay._api.formatting import format_number
from django_belay._api.privacy import mask_keys
from django_belay._api.timezones import to_utc
from django_belay.contract.actions import Retry
from django_belay.contract.error_entry import IN_HANDLER, OUT_OF_TIME
from django_belay.contract.names import CHILDREN_SIGNAL, job_scope
from django_belay.contract.outcome import ANY_SIGNAL, DIFFERENCE
from django_belay.contract.state import STATES
from django_belay.problems.failing import describe_owed_work
from django_belay.queries.blocked_jobs import is_frozen_by_accident, is_mismatched
from django_belay.records.cleanup import is_compensating
from django_belay.records.debounce import is_debounced, is_next
from django_belay.records.fork import failed_steps
from django_belay.records.lines import holds_turn, is_successor
from django_belay.records.reserved import CLEANUP, MESSAGE_SIGNAL, RETRY, STOPPED
from django_belay.records.succession import get_replacing_id
from django_belay.records.unfreezing import WAITED_AT_CAP, is_early_error

from .advice import Advice
from .errors import MISMATCHES, count_throttled_attempts, get_last_error, has_error, is_backing_off
from .facts import JobFacts
from .group_skips import describe_risk, find_resuming_risk
from .limits import describe_obstacle
from .old_keys import warn_about_job
from .requests import label_step, quote_prompt
from .style import Style
from .suggestions import advise
from .times import format_elapsed, format_relative, is_infinite
from .waits import MAX_LISTED


class StatusSummary:
    """A builder for the status messages of a job, with one method per state.

    ``obstacle`` describes the pause or limit of the queue that holds the job back, if any.
    """

    def __init__(self, facts: JobFacts, style: Style) -> None:
        self.facts, self.style = facts, style
        self.job, self.now = facts.job, facts.now

    @cached_property
    def advice(self) -> Advice:
        return advise(self.facts, self.style)

    @cached_property
    def obstacle(self) -> str:
        return describe_obstacle(self.facts, self.style)

    def get_messages(self) -> list[str]:
        """Return the status messages, most important first."""
        if self.job.state not in STATES:
            return [_("Unknown state. It may have been set by another SDK.")]
        sentences = list(getattr(self, f"_{self.job.state}")())
        sentences[1:1] = filter(None, (self._describe_deadline(), self._describe_step(), self.obstacle))
        if self.job.state == "paused" or (self.job.state == "running" and self.job.cancel_requested):
            sentences += self._describe_successor()
        if risk := find_resuming_risk(self.facts):
            sentences.append(describe_risk(risk, self.style))
        sentences += filter(None, (warn_about_job(self.facts, self.style), *self.advice.sentences))
        if self.job.is_erased:
            sentences.append(_("The payload was erased, so the job cannot run again."))
        return sentences

    def _describe_deadline(self) -> str:
        """Say what follows from a deadline that has passed."""
        state, deadline = self.job.state, self.facts.deadline
        if deadline is None or not self.facts.is_overdue or state == "succeeded":
            return ""
        if state == "paused":
            text = _(
                "Its deadline passed at {when}, but a frozen job is never cancelled automatically. To resume it, "
                "give it a new deadline or none."
            )
        elif state in Retry.states and self._advises_retry():
            text = _("Its deadline passed at {when}. A retry needs a new deadline or none.")
        elif state in Retry.states or self.job.cancel_requested:
            text = _("Its deadline passed at {when}.")
        else:
            text = _(
                "Its deadline passed at {when}. A worker will cancel it, after one more run if the event that it "
                "waited for came in time."
            )
        return self.style.format(text, when=self._when(deadline))

    def _advises_retry(self) -> bool:
        own = (one.name for one in self.advice.suggestions if one.job is self.job)
        return any(name.startswith(("retry", "rerun")) for name in own)

    def _describe_step(self) -> str:
        """Name the step that is running or that failed, or else the last step that finished."""
        error, is_under_way = get_last_error(self.job), self.job.state in ("ready", "running")
        if name := self.facts.running_step:
            text = _("It is in step {name}.")
        elif error and IN_HANDLER not in error and (name := next(reversed(failed_steps(self.job)), None)):
            text = _("The error was raised in step {name}.")
        elif has_error(self.job, *MISMATCHES):
            return ""  # The replay stopped at an earlier step, which the error names.
        elif (error or is_under_way) and (name := self.facts.last_step):
            text = _("The last step that finished is {name}.")
        else:
            return ""
        return self.style.format(
            text, name=self.style.name(label_step(name, self.facts.read_prompts([name])))
        )

    def _ready(self) -> Iterator[str]:
        due = to_utc(self.job.ready_at or self.job.inserted_at)
        if due > self.now:
            yield self._describe_delay(due)
        elif self.obstacle:
            yield self.style.format(_("Due since {when}."), when=self._when(due))
        else:
            text = _("Due since {when}. Waiting for a worker on queue {queue}.")
            yield self.style.format(text, when=self._when(due), queue=self.style.name(self.job.queue))
        if is_debounced(self.job.unique_key) and self.job.started_at is None:
            yield _("The job is debounced. Another call replaces its arguments and can postpone it.")

    def _describe_delay(self, due: datetime) -> str:
        """Explain whether a job that is not yet due is backing off, sleeping, scheduled or snoozed."""
        when = self._when(due)
        timer = self.facts.delay.timer
        steps = self.facts.step_error.get("steps")
        if timer and timer.startswith(RETRY):
            steps = [timer.removeprefix(RETRY).rpartition(":")[0]]
        if steps:
            step = self.style.name(steps[-1])
            return self.style.format(_("Waiting until {when} to retry step {name}."), name=step, when=when)
        # The end of a sleep is not the due time if the job was rescheduled, and is unreadable if another SDK stored it.
        if timer or self.job.display_state == "sleeping":
            return self.style.format(_("Sleeping until {when}."), when=when)
        rate = None if self.job.display_state == "retrying" else self.facts.delay.rate
        if rate:
            return self.style.format(_("Waiting for rate limit {name}."), name=self.style.name(rate))
        if is_backing_off(self.job):
            text = _("Attempt {number} failed. The next attempt is scheduled for {when}.")
            return self.style.format(text, number=self.job.attempt, when=when)
        if self.job.started_at is None:
            return self.style.format(_("Scheduled for {when}."), when=when)
        return self.style.format(_("Snoozed until {when}."), when=when)

    def _awaiting(self) -> Iterator[str]:
        job, until = self.job, to_utc(self.job.ready_at)
        if self._awaits_cleanup:
            yield self._describe_awaited_cleanup()
            return
        if self._is_waiting_cleanup:
            text = (
                _("The compensations start once cleanup job {name} has finished.")
                if job.await_name == STOPPED
                else _("The compensations start once the child jobs of job {name} have stopped.")
            )
            yield self.style.format(text, name=self.style.name(job.await_scope.rpartition(":")[2]))
            return
        if job.await_name == CHILDREN_SIGNAL:
            children = self.facts.children
            text = ngettext(
                "Waiting for {pending} of {total} child job.", "Waiting for {pending} of {total} child jobs.",
                children.total,
            )  # fmt: skip
            yield self.style.format(
                text, pending=format_number(children.pending), total=format_number(children.total)
            )
            return
        if job.await_name in (ANY_SIGNAL, MESSAGE_SIGNAL):
            yield self.style.format(_("Waiting for {things}."), things=self._describe_awaited())
            if until is not None and not is_infinite(until):
                yield self.style.format(_("Next deadline: {when}."), when=self._when(until))
            return
        [name] = self._label_waits([job.await_name or "?"]).values()
        is_approval = job.await_name in self.facts.awaited_requests
        if until is None or is_infinite(until):
            text = (
                _("Waiting for approval {name} with no timeout.")
                if is_approval
                else _("Waiting for signal {name} with no timeout.")
            )
        elif until > self.now:
            text = (
                _("Waiting for approval {name} until {when}.")
                if is_approval
                else _("Waiting for signal {name} until {when}.")
            )
        else:
            text = (
                _("The wait for approval {name} timed out at {when}. The job is due to resume.")
                if is_approval
                else _("The wait for signal {name} timed out at {when}. The job is due to resume.")
            )
        yield self.style.format(text, name=name, when=self._when(until))
        if job.await_scope and job.await_scope != job_scope(job.pk):
            scope = str(mask_keys(job, with_payloads=self.facts.with_payloads)["await_scope"])
            yield self.style.format(_("Signal scope: {scope}."), scope=self.style.name(scope))

    @property
    def _is_waiting_cleanup(self) -> bool:
        """Whether the job is a cleanup job whose compensations wait for another job."""
        job = self.job
        is_foreign = job.await_name in (STOPPED, CHILDREN_SIGNAL) and job.await_scope != job_scope(job.pk)
        return is_foreign and is_compensating(job)

    @property
    def _awaits_cleanup(self) -> bool:
        """Whether it waits as a fork, a parent or a dependent. A cleanup job waits for the same signal for another reason."""
        return self.job.await_name == STOPPED and not self.job.kind.startswith(CLEANUP)

    def _describe_awaited_cleanup(self) -> str:
        other = self.facts.awaited_job
        if not self.facts.is_unstarted_fork:
            text = (
                _(
                    "This job cannot continue, because cleanup job {name} has not undone the work of a job that it "
                    "follows. Retry that cleanup job, or undo the work yourself and dismiss it."
                )
                if other and other.state in ("failed", "cancelled")
                else _("Waiting for cleanup job {name} to undo the work of a job that it follows.")
            )
        elif other and other.state == "failed":
            text = _(
                "This fork cannot start, because cleanup job {name} failed. Retry that job, or undo the work "
                "yourself and dismiss the failure."
            )
        else:
            text = _("This fork starts once job {name} has stopped and the original has been cleaned up.")
        return self.style.format(text, name=self.style.name(self.job.await_scope.rpartition(":")[2]))

    def _describe_awaited(self) -> str:
        """List the signals, approvals, messages and child jobs, any of which resumes the job."""
        names = self.facts.awaited or ["?"]
        reserved = {
            MESSAGE_SIGNAL: _("a message"),
            CHILDREN_SIGNAL: _("its child jobs"),
            STOPPED: _("a cleanup job"),
        }
        things = []
        for name, label in self._label_waits(names[:MAX_LISTED]).items():
            text = _("approval {name}") if name in self.facts.awaited_requests else _("signal {name}")
            things.append(reserved.get(name) or self.style.format(text, name=label))
        if len(names) > MAX_LISTED:
            things.append("…")
        return self.style.join(" " + _("or") + " ", things)

    def _label_waits(self, names: Sequence[str]) -> dict[str, str]:
        """Format the names of awaited signals. An approval's prompt replaces its name."""
        prompts = self.facts.awaited_requests
        return {
            name: self.style.name(quote_prompt(prompts[name]) if prompts.get(name) else name)
            for name in names
        }

    def _held(self) -> Iterator[str]:
        if is_next(self.job.unique_key):
            yield _("The job is debounced. It will start after the current run has finished.")
            return
        if is_successor(self.job.unique_key):
            yield _(
                "The job will start once the earlier jobs with its unique key have stopped and cleaned up."
            )
            yield from self._describe_turn_holder()
            return
        if self.job.workflow_id is None:
            yield _("The job is serial. It will start after the earlier jobs with its key have finished.")
            if self.facts.turn_holder and self.facts.turn_holder.state == "paused":
                yield from self._describe_turn_holder()
            return
        missing = self.facts.missing_dependencies
        if missing:
            names = ", ".join(self.style.text(name) for name in missing[:MAX_LISTED])
            text = _("This job cannot start because these dependencies no longer exist: {names}.")
            yield self.style.format(text, names=names)
        remaining = self.facts.count_unfinished_dependencies()
        if remaining or not missing:
            text = ngettext(
                "Waiting for {count} dependency to finish.",
                "Waiting for {count} dependencies to finish.",
                remaining,
            )
            yield self.style.format(text, count=format_number(remaining))

    def _describe_turn_holder(self) -> Iterator[str]:
        other = self.facts.turn_holder
        if other is None:
            return
        is_aborted = other.state in ("failed", "cancelled")
        if other.state == "paused":
            text = _("It is waiting for job {name}, which is frozen. Unfreeze or cancel that job.")
        elif is_aborted and other.kind.startswith(CLEANUP):
            text = _(
                "It is waiting for cleanup job {name}, which did not finish its work. Retry that job, or undo the "
                "work yourself and dismiss it."
            )
        elif is_aborted:
            text = _("It is waiting for the cleanup of job {name}.")
        elif other.kind.startswith(CLEANUP):
            text = _("It is waiting for cleanup job {name}.")
        else:
            text = _("It is waiting for job {name} to stop.")
        yield self.style.format(text, name=self.style.name(str(other.pk)))

    def _describe_successor(self) -> Iterator[str]:
        """Name the job that waits for the unique key of one that is frozen or being cancelled."""
        if successor_id := self.facts.successor_id:
            if self.job.state == "paused":
                text = _(
                    "Job {name} is waiting to replace this one, which is cancelled once it is unfrozen. To let "
                    "this one finish instead, cancel that job first."
                )
            else:
                text = _("Job {name} will take over its unique key.")
            yield self.style.format(text, name=self.style.name(str(successor_id)))

    def _paused(self) -> Iterator[str]:
        if self.facts.is_stopped_by_gap:
            yield _("Frozen because its step history is incomplete.")
            return
        if is_frozen_by_accident(self.job) and holds_turn(self.job.meta):
            yield _("Frozen instead of failed, so that the later jobs with its serial key keep their order.")
            return
        if is_frozen_by_accident(self.job):
            yield _("Frozen instead of failed, because it has work to undo.")
            return
        if is_mismatched(self.job):
            difference = str(get_last_error(self.job).get(DIFFERENCE))
            if difference.startswith(WAITED_AT_CAP):
                yield _("A call has had no result for over a day, so repeating it must be confirmed.")
            elif is_early_error(difference):
                yield _("Frozen because it raised an error before its recorded calls.")
            else:
                yield _("Frozen because its code doesn't match its step history.")
            return
        yield _("Frozen by an operator. Unfreeze the job to resume it.")
        if self._awaits_cleanup:
            yield self._describe_awaited_cleanup()
        elif self.job.await_name:
            text = _("Once unfrozen, it will wait for {things}.")
            yield self.style.format(text, things=self._describe_awaited())

    def _running(self) -> Iterator[str]:
        job = self.job
        worker = self.style.name((job.leased_by or "?").partition(":")[0])
        if job.lease_until is not None and to_utc(job.lease_until) > self.now:
            text = _("Attempt {number} is running on {worker}.")
            yield self.style.format(text, number=job.attempt, worker=worker)
        else:
            when = self._when(job.lease_until)
            text = _(
                "The lease held by worker {worker} expired at {when}. Any running worker will reclaim the job."
            )
            yield self.style.format(text, worker=worker, when=when)
        if job.cancel_requested:
            yield _(
                "Cancellation requested. The job will stop at its next step, unless it is interrupted first."
            )
        if last := self.facts.last_activity:
            # The job may have written since ``now`` was read, or its worker's clock may be ahead.
            ago = format_relative(min(last, self.now), self.now)
            yield self.style.format(_("Last activity: {ago}."), ago=ago)

    def _succeeded(self) -> Iterator[str]:
        job = self.job
        duration = format_elapsed(job, self.now)
        if job.has_continued:
            text = _("Continued as a new job at {when}.")
        elif not duration:
            text = _("Succeeded at {when}.")
        else:
            text = _("Succeeded at {when}, {duration} after it first started.")
        yield self.style.format(text, when=self._when(self.job.finished_at), duration=duration)
        if job.cancel_requested:
            yield _("Cancellation was requested, but it came too late to stop the job.")

    def _failed(self) -> Iterator[str]:
        text = ngettext(
            "Failed at {when}, after {count} attempt.",
            "Failed at {when}, after {count} attempts.",
            self.job.attempt,
        )
        yield self.style.format(text, when=self._when(self.job.finished_at), count=self.job.attempt)
        throttled = count_throttled_attempts(self.job)
        has_attempts_left = self.job.attempt < self.job.max_attempts and not find_extension(self.job.kind)
        if OUT_OF_TIME in get_last_error(self.job):
            yield _("The period of retry_for left no time for another attempt.")
        elif has_attempts_left and "type" in get_last_error(self.job):
            yield _("The job had attempts left, but this error was final.")
        elif throttled and self.job.attempt >= self.job.max_attempts:
            text = _(
                "{count} of the job's {limit} attempts ended with RetryAfter, which counts toward max_attempts."
            )
            yield self.style.format(text, count=throttled, limit=self.job.max_attempts)
        if self.job.is_dismissed:
            yield _("The failure was dismissed, so it no longer counts as a problem.")
        elif self.job.kind.startswith(CLEANUP) and not self.facts.is_obsolete_cleanup:
            yield describe_owed_work()

    def _cancelled(self) -> Iterator[str]:
        yield self.style.format(_("Cancelled at {when}."), when=self._when(self.job.finished_at))
        if job_id := get_replacing_id(self.job.errors):
            text = _("It was replaced by job {name}, a newer call with the same unique key.")
            if self.job.parent_id is not None:
                text = _("It was cancelled with an ancestor that job {name} replaced.")
            yield self.style.format(text, name=self.style.name(str(job_id)))

    def _when(self, timestamp: datetime | None) -> str:
        return "?" if timestamp is None else self.style.timestamp(timestamp, self.now)
