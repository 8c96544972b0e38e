"""Everything that a step does to its arguments, behind one object. A call with only scalars and no closure has none.

A replay skips the step's function, so the watch records three things in the call's header:

- ``changes``: the patches of lists, dictionaries, sets and dataclasses, which a replay applies. If one of the first
  three can't be patched, it is the parameter's name instead, and a replay is a divergence.
- ``instances``: the fields of new model instances, which a replay restores.
- ``argument_effects``: any other change, which ``argument_checks`` reports if it matters. A closure counts as one more argument.

Changes during a concurrent call may be those of other tasks, so ``calls/shared_data.py`` checks them later.
"""

from collections.abc import Callable, Collection, Iterable, Mapping
from functools import partial
from typing import Any, NoReturn

from django_belay._compat.cpython import find_running_loop
from django_belay.contract import envelope
from django_belay.contract.encryption import decrypt_if_needed
from django_belay.engine.durable.arguments.argument_changes import ATTRIBUTE, Argument, Change
from django_belay.engine.durable.arguments.container_changes import Patcher, Recorder
from django_belay.engine.durable.arguments.contents import (
    FUNCTION_TYPES,
    SCALARS,
    holds_only_data,
    read_state,
)
from django_belay.engine.durable.arguments.fingerprints import fingerprint_argument
from django_belay.engine.durable.arguments.hidden_state import has_hidden_state
from django_belay.engine.durable.arguments.legacy import lost_keys
from django_belay.engine.durable.arguments.state import Receiver
from django_belay.engine.durable.calls import path_checks, shared_data
from django_belay.engine.durable.durable_run import DurableRun
from django_belay.engine.durable.step_calls import argument_checks
from django_belay.engine.durable.step_calls.new_instances import LOST, find_new_instances, select_instances
from django_belay.engine.hooks import DjangoValues
from django_belay.exceptions import InvalidInput, StepTooLarge
from django_belay.records.step_history import Header
from django_belay.utils.models import is_model

_COMPUTE_IN_STEP = "Compute changing values, such as the time or a query's results, in a step."
#: Raises ``StepMismatch``, given the problem and the advice.
RaiseMismatch = Callable[[str, str], NoReturn]


def examine_arguments(
    job_run: DurableRun, values: Mapping[str, object], ignored: Collection[str], django: DjangoValues | None
) -> tuple[dict[str, str], dict[str, Argument]]:
    """Return the fingerprint of each argument, and the arguments that it doesn't describe fully."""
    test = job_run.services.crash_test
    examine = test.argument_class if test else Argument
    fingerprints, objects = {}, {}
    for key, value in values.items():
        if key not in ignored:
            fingerprints[key] = fingerprint_argument(key, value)
            if type(value) not in SCALARS and django:
                objects[key] = examine(value, django, is_self=key == "self")
    return fingerprints, objects


def watch_arguments(
    job_run: DurableRun,
    step: str,
    function: Callable[..., Any],
    objects: dict[str, Argument],
    unchecked: Iterable[object],
    *,
    has_own_variables: bool = True,
) -> ArgumentWatch | None:
    """Return the watch of a call, if it needs one. Of the ``unchecked`` values, only new instances are followed."""
    if has_own_variables and type(function) in FUNCTION_TYPES and read_state(function):
        django = job_run.services.hooks.django_values
        _, closure = examine_arguments(job_run, {argument_checks.CLOSURE: function}, (), django)
        objects = objects | closure
    holders = objects | select_instances(job_run, unchecked)
    return ArgumentWatch(job_run, step, objects, holders) if holders else None


def compare_arguments(
    header: Header,
    recorded: Header,
    watch: ArgumentWatch | None,
    ignored: Collection[str],
    raise_mismatch: RaiseMismatch,
) -> None:
    """Stop the job if a call has other arguments than its record."""
    if watch:
        watch.compare(header, recorded, ignored, raise_mismatch)
    elif changed := _list_changed(header, recorded, ignored):
        raise_mismatch(_describe_difference(changed[0]), f"{_COMPUTE_IN_STEP} ")


def find_reason_for_new_run(
    function: Callable[..., Any], watch: ArgumentWatch | None, ignored: Iterable[object]
) -> str | None:
    """Return why another attempt might not get the arguments that the failed one got."""
    objects = watch.objects if watch else {}
    for parameter, argument in objects.items():
        if argument.has_changed():
            return f"the step has changed {parameter!r}"
    if has_hidden_state(function, objects.values(), ignored):
        return "the step can reach a file, a model instance or other data that it may have changed"
    return None


def _list_changed(header: Header, recorded: Header, ignored: Collection[str]) -> list[str]:
    before, now = recorded.arguments or {}, header.arguments or {}
    return sorted(key for key in {*before, *now} if key not in ignored and before.get(key) != now.get(key))


def _describe_difference(parameter: str) -> str:
    return f"an earlier run passed a different value for {parameter!r}"


class ArgumentWatch:
    """The arguments of one call that its function can change, or that a fingerprint doesn't describe fully."""

    def __init__(
        self,
        job_run: DurableRun,
        step: str,
        objects: dict[str, Argument],
        holders: Mapping[str, Argument],
    ) -> None:
        self._job_run, self._step, self.objects = job_run, step, objects
        self._instances = find_new_instances(job_run, step, holders)
        self._returned: Argument | None = None
        self._began_at = next(job_run.calls.arguments.job_changes.clock)
        self._is_concurrent = not shared_data.is_alone(job_run.calls)
        self._changed: list[object] = []
        self._receiver: Receiver | None = None
        receiver = objects.get("self")
        if receiver and not receiver.containers and not is_model(receiver.value):
            # Other tasks may be changing it. A concurrent call therefore hashes it only if it is its only call so far.
            self._receiver = job_run.calls.arguments.count_call(receiver.value)
            if not self._shares_receiver:
                receiver.hash_attributes()

    @property
    def _shares_receiver(self) -> bool:
        return self._is_concurrent and self._receiver is not None and self._receiver.calls > 1

    @property
    def hashes(self) -> dict[str, dict[str, str]]:
        hashes = ((key, one.hashes | one.attribute_hashes) for key, one in self.objects.items())
        return {key: found for key, found in hashes if found}

    def before_attempt(self, header: Header) -> None:
        """Note the fields of new instances, which the records inside the call have too."""
        if self._instances:
            header.instances = self._instances.start()

    def check_unaffected(self) -> None:
        """Stop a step that is about to run with an argument that lacks what a replayed step did to it."""
        argument_checks.check_before_running(self._job_run, self._step, self.objects)

    def after_attempt(self, header: Header, result: object) -> None:
        """Add to the header what the function has done, whether it has returned or raised."""
        if self._instances:
            header.instances = self._instances.finish()
        self._returned = next((one for one in self.objects.values() if one.value is result), None)
        self._note_changes(header, self._job_run.services.options.max_step_bytes // 2)
        if self._shares_receiver:
            self.objects["self"].attribute_hashes = {}
            header.hashes = self.hashes
        has_changes = self._changed or header.argument_effects
        if has_changes and (self._is_concurrent or not shared_data.is_alone(self._job_run.calls)):
            for index, container in enumerate(self._changed):
                self._share_container(index, container).is_live = True
            for parameter, effects in header.argument_effects.items() if header.argument_effects else ():
                for change in self.objects[parameter].iter_sets(effects):
                    self._share_attribute(parameter, change).note_live(self._step)
        if self._job_run.calls.shared.pending:
            self._job_run.calls.shared.observe(one for each in self.objects.values() for one in each.watched)

    def _share_container(self, index: int, container: object) -> shared_data.SharedValue:
        report = partial(
            self._job_run.calls.diverge,
            f"The data that step {self._step!r} shared with other tasks or threads differs from an earlier run.",
            "Give the step a copy and use its result or, if it only reads the argument, list that in ignore_args.",
        )
        return self._job_run.calls.shared.add(f"{self._step}:{index}", container, "", report)

    def _share_attribute(self, parameter: str, change: Change) -> shared_data.SharedValue:
        argument, step, name = self.objects[parameter], self._step, change.names[0]
        report = partial(argument_checks.report_attributes, self._job_run, step, parameter, argument, change)
        shared = self._job_run.calls.shared.add(f"{step}:{parameter}.{name}", change.holder, name, report)
        shared.is_replaced |= change.is_replaced
        return shared

    def _note_changes(self, header: Header, max_bytes: int) -> None:
        recorder = Recorder(self.objects, max_bytes)
        result = self._returned and self._returned.value
        effects = {key: one.find_effects(result, recorder.covered) for key, one in self.objects.items()}
        header.argument_effects = {key: found for key, found in effects.items() if found}
        header.changes, self._changed = recorder.patches or None, recorder.changed
        for parameter, container in recorder.lost:
            # The result of `state = enrich(state)` takes the argument's place.
            if isinstance(container, list | dict | set) and self.objects[parameter] is not self._returned:
                header.changes = parameter

    def make_room(self, header: Header, value: Any) -> None:
        """Omit the changes, and then the fields of instances, if they would make a result's record too large."""
        if header.changes and not self._fits(header, value):
            self._note_changes(header, 0)
        if header.instances and not self._fits(header, value):
            header.instances = LOST

    def _fits(self, header: Header, value: Any) -> bool:
        try:
            envelope.encode(header.wrap(value), limit=self._job_run.services.options.max_step_bytes)
        except StepTooLarge, envelope.EnvelopeError:
            return False
        return True

    def compare(
        self, header: Header, recorded: Header, ignored: Collection[str], raise_mismatch: RaiseMismatch
    ) -> None:
        ignored = {*ignored, *self._align_instances(header, recorded)}
        differences = [
            one for one in argument_checks.list_differences(self.objects, recorded) if one[0] not in ignored
        ]
        mismatched = [
            parameter
            for parameter, hash_name in differences
            if argument_checks.is_mismatch(self._job_run, self.objects[parameter], hash_name, self._step)
        ]
        for parameter in sorted({*_list_changed(header, recorded, ignored), *mismatched}):
            argument = self.objects.get(parameter)
            lost_key = argument and lost_keys.find_problem(argument)
            advice = f"{lost_key} {lost_keys.CURE}" if lost_key else _COMPUTE_IN_STEP
            raise_mismatch(_describe_difference(parameter), f"{advice} ")
        for parameter, hash_name in differences:
            place, cure = parameter, _COMPUTE_IN_STEP
            if hash_name.startswith(ATTRIBUTE):
                name = hash_name.removeprefix(ATTRIBUTE)
                if argument_checks.outlives_run(self._job_run, self.objects[parameter].value, name):
                    continue
                place, cure = f"self.{name}", f"{cure} If it may differ, start its name with an underscore."
            problem = f"Step {self._step!r} got different data in {place!r} than in an earlier run."
            self._job_run.calls.diverge(problem, f"{cure} {path_checks.GUARD_CHANGE}")

    def _align_instances(self, header: Header, recorded: Header) -> set[str]:
        """Make new instances comparable with the record. Return the parameters for which that is impossible."""
        if self._instances is None:
            return set()
        holders = {key: one for key, one in self.objects.items() if one.instances}
        if recorded.instances is None:  # An earlier release made the call, without restoring anything.
            return set(holders) if self._instances.has_restored else set()
        needs_keys = (
            recorded.arguments != header.arguments or recorded.call in self._job_run.steps.history.steps
        )
        if needs_keys and self._instances.restore_generated_keys(recorded):
            fingerprints = {key: fingerprint_argument(key, one.value) for key, one in holders.items()}
            header.arguments, header.hashes = {**(header.arguments or {}), **fingerprints}, self.hashes
        return set()

    def is_same_work(self, recorded: Header) -> bool:
        return argument_checks.is_same_work(self.objects, recorded)

    def restore(self, recorded: Header | None) -> None:
        """Restore the fields of new instances. In an event loop, ``finish_restoring()`` must follow."""
        if self._instances:
            self._instances.restore(recorded)

    async def finish_restoring(self) -> None:
        if self._instances:
            await self._instances.finish_restoring()

    def replay(self, header: Header, recorded: Header, record: str) -> None:
        """Repeat or report the recorded call's other changes, at the moment when the job gets its outcome.

        Other tasks may use the same containers, and get their outcomes in the recorded order.
        """
        # If this run has made the record, and is repeating the step around it, the arguments may have the change.
        is_loaded = self._job_run.steps.history.is_loaded(record)
        if recorded.changes and (is_loaded or header.arguments == recorded.arguments):
            parameter = self._apply(recorded.changes)
            if parameter in self.objects:
                self._job_run.calls.diverge(
                    f"Step {self._step!r} changed its argument {parameter!r} in a way that a replay can't repeat.",
                    "Return the result instead or, if the argument is only a cache, list it in ignore_args.",
                )
        if recorded.argument_effects:
            argument_checks.replay_effects(self._job_run, self.objects, recorded)
            for parameter, argument in self.objects.items():
                effects = recorded.argument_effects.get(parameter, {})
                for change in () if "returned" in effects else argument.iter_sets(effects):
                    self._replay_set(record, parameter, change)

    def _replay_set(self, record: str, parameter: str, change: Change) -> None:
        shared = self._job_run.calls.shared
        is_shared = self._is_concurrent or f"{self._step}:{parameter}.{change.names[0]}" in shared.hashes
        if is_shared:
            shared.expect(self._share_attribute(parameter, change), change)
        # Without a hash, the job's own change to a counter would hide that of the step. Report that at once for
        # self and for objects that hold only data. A new run checks other objects.
        is_self = parameter == "self" and change.holder is self.objects[parameter].value
        is_data = (is_self or holds_only_data(change.holder)) and not is_model(change.holder)
        is_unverifiable = change.is_replaced and is_data and parameter != argument_checks.CLOSURE
        if change.is_lost and (not is_shared or (is_unverifiable and not shared.has_hash_after(record))):
            argument_checks.report_attributes(
                self._job_run, self._step, parameter, self.objects[parameter], change
            )

    def _apply(self, changes: Any) -> str | None:
        """Apply a header's changes, or return the parameter that lacks one."""
        if isinstance(changes, str):
            return changes
        try:  # Only 2.0 encrypted them on their own.
            patches = decrypt_if_needed(changes, self._job_run.services.options.encryption_keys)
        except InvalidInput:  # The key has been retired.
            return min(self.objects, default=None)
        calls = self._job_run.calls
        job_changes = calls.arguments.job_changes if path_checks.is_concurrent(calls) else None
        patcher = Patcher(self.objects, job_changes, self._began_at)
        failed = patcher.apply(patches)
        for index, (container, has_changed) in patcher.patched.items():
            if self._is_concurrent or f"{self._step}:{index}" in calls.shared.hashes:
                shared = self._share_container(index, container)
                if has_changed and shared.may_repeat is None and calls.shared.hashes:
                    shared.may_repeat = self._has_unordered_work()
        return failed

    def _has_unordered_work(self) -> bool:
        """Return whether other code is running whose place among the recorded outcomes a replay can't keep."""
        if shared_data.has_threads(self._job_run.calls) or not find_running_loop():
            return True
        return self._job_run.coordinator.activity.has_work_outside_steps()
