"""Run one child job and return its typed result, for ``ctx.call()``."""

from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any

from django_belay.contract.error_entry import note_mismatch
from django_belay.contract.json_value import JsonError, json_text
from django_belay.engine.durable.calls import earlier, forced, legacy, path_checks
from django_belay.engine.durable.calls.identities import list_digests, name_child_call
from django_belay.engine.durable.children.child_jobs import ChildJobs
from django_belay.engine.durable.children.child_waits import ChildrenWait
from django_belay.engine.durable.durable_run import DurableRun
from django_belay.engine.durable.waits.payloads import using_keys
from django_belay.engine.durable.waits.waiting import wait_for, wait_for_async
from django_belay.engine.endings.mismatches import note_difference
from django_belay.engine.enqueueing.rows import Spawnable
from django_belay.exceptions import ChildrenFailed, ConfigurationError, PayloadTooLarge, StepMismatch
from django_belay.inputs import return_codec
from django_belay.records.final_work import advise_fork
from django_belay.records.reserved import CALLED, SPAWN
from django_belay.records.step_history import Header, read_value


class ChildCall:
    """One ``ctx.call()``: a spawn with an automatic name, followed by a wait for it."""

    def __init__(
        self, job_run: DurableRun, job: Spawnable, args: Sequence[Any], kwargs: Mapping[str, Any]
    ) -> None:
        if not isinstance(job, Spawnable) or job.definition.options.chunk is not None:
            raise ConfigurationError(
                f"ctx.call() requires a @job function that is not a chunk job, got {job!r:.60}. "
                "Use ctx.map_children() for other jobs."
            )
        self._job_run, self._job = job_run, job
        try:
            self._codec = return_codec(job.definition.function)
        except ConfigurationError as error:
            # The parent can go on once a deployment has corrected the annotation.
            note_difference(error, f"It calls {job.definition.kind}, whose return annotation cannot be used.")
            raise
        options = job_run.services.options
        encode = partial(job.definition.codec.encode, args, kwargs, max_depth=options.max_depth)
        self._too_large: PayloadTooLarge | None = None
        try:
            self._input = encode(max_bytes=options.max_input_bytes)
        except PayloadTooLarge as error:
            # The call still takes a name, as it does when it is just over the limit.
            self._too_large = error
        self._name = self._take_name()
        calls = job_run.calls
        if self._too_large and CALLED + calls.numbering.qualify(self._name) in calls.history.steps:
            self._input, self._too_large = encode(), None  # An earlier run may have had a higher limit.
        self._zones = {} if self._too_large else job.definition.codec.find_zones(args, kwargs)
        while self._is_bypassed():
            self._name = self._take_name()
        spawn = SPAWN + calls.numbering.qualify(self._name)
        legacy.warn_if_skipped(calls.history, job_run.job, spawn)
        calls.note_call(spawn)

    def _take_name(self) -> str:
        calls, job = self._job_run.calls, self._job
        step, kinds = calls.sequence.step, (job.definition.kind, *job.definition.aliases)
        names = [calls.numbering.local_name(name_child_call(kind)) for kind in kinds]
        names = [name.removeprefix(f"{step.name}/") if step else name for name in names]  # A spawn adds that.
        recorded = (name for name in names if CALLED + calls.numbering.qualify(name) in calls.history.steps)
        return next(recorded, names[0])

    def _is_bypassed(self) -> bool:
        history, name = self._job_run.calls.history, self._job_run.calls.numbering.qualify(self._name)
        if not history.bypassed or CALLED + name not in history.steps:
            return False
        is_same = read_value(history.steps[CALLED + name])["input"] in self._list_digests()
        return forced.bypasses_spawn(history, SPAWN + name, is_same=is_same)

    def _list_digests(self) -> Sequence[str]:
        text = json_text(self._job.definition.codec.normalize(self._input))
        with using_keys(self._job_run):
            return list_digests(self._job_run.services, text, is_secret=bool(self._job.options.encrypted))

    def spawn(self) -> None:
        """Enqueue the child job, unless an earlier run has."""
        job_run, calls = self._job_run, self._job_run.calls
        with calls.durable(), job_run.run.engine():
            if self._too_large:
                raise self._too_large
            name, digests = calls.numbering.qualify(self._name), self._list_digests()
            record = job_run.steps.find(CALLED + name)
            if record is None:
                description = f"a call of {self._job.definition.kind}"
                path_checks.check_new_call(calls, description)
                ChildJobs(job_run).check_new(description)
                value = {"step": SPAWN + name, "number": 1, "input": digests[0]}
                value |= earlier.note_settled(calls, job_run.run.job)
                record = job_run.steps.record_step(
                    CALLED + name, Header(parents=calls.sequence.parents).wrap(value)
                )
            if read_value(record)["input"] not in digests:
                problem = f"called {name!r}, but an earlier run passed different arguments."
                fork = f"To repeat the job's work from {name!r} instead, fork it from there."
                fork = advise_fork(job_run.run.job.id, list(job_run.steps.history.steps.values()), fork)
                error = StepMismatch(
                    f"Job {job_run.run.job.id} {problem} "
                    "Compute changing values, such as the time or a query's results, in a step. "
                    f"{path_checks.GUARD_CHANGE} {fork}"
                )
                note_mismatch(error, SPAWN + name, SPAWN + name)
                raise calls.replace_stop(calls.mismatch(error, f"It {problem}"))
        codec = self._job.definition.codec
        arguments = codec.decode(self._input)
        arguments = codec.restore_zones(arguments, self._zones) if self._zones else arguments
        ChildJobs(job_run).spawn(self._name, self._job, [arguments])

    def create_wait(self) -> ChildrenWait:
        return ChildrenWait(self._job_run, self._name, return_exceptions=False)

    def run(self) -> Any:
        self.spawn()
        try:
            return self._decode(wait_for(self._job_run, self.create_wait))
        except ChildrenFailed as error:
            raise error.failures[0] from error

    async def wait_async(self) -> Any:
        try:
            return self._decode(await wait_for_async(self._job_run, self.create_wait))
        except ChildrenFailed as error:
            raise error.failures[0] from error

    def _decode(self, results: Sequence[Any]) -> Any:
        try:
            return self._codec.decode(results[0])
        except JsonError as error:
            invalid, kind = error.as_invalid_input("result"), self._job.definition.kind
            # Unchanged code can get this error and handle it, so it freezes the job only if it escapes.
            note_difference(
                invalid, f"The result of its call of {kind} does not match the return annotation."
            )
            raise invalid from error.__cause__
