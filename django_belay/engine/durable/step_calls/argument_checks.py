"""Compare a step's arguments with its record, and report what a replay leaves undone in them.

A replay returns a step's result without calling its function, so the arguments miss whatever the function did to
them. This module has the changes that ``ArgumentWatch`` doesn't repeat. A lost attribute or variable is reported at once.
The others are harmless if the job has no further use for the argument, so most are only noted during the replay, and
reported when a step is about to run with it.
"""

import sys
from collections.abc import Mapping
from types import ModuleType
from typing import Any

from django_belay._compat.tables import find_table_type
from django_belay.engine.durable.arguments.argument_changes import Argument, Change
from django_belay.engine.durable.arguments.contents import FUNCTION_TYPES, SCALARS, list_functions, read_state
from django_belay.engine.durable.arguments.legacy import arguments as legacy
from django_belay.engine.durable.arguments.legacy import lost_keys
from django_belay.engine.durable.arguments.object_hashes import DETAILS, RECIPIENTS
from django_belay.engine.durable.arguments.state import LostChange
from django_belay.engine.durable.durable_run import DurableRun
from django_belay.exceptions import StepMismatch
from django_belay.records.step_history import Header
from django_belay.utils.models import is_model

#: A run remembers only its latest lost changes, so that replaying a long import doesn't hold all its rows.
MAX_LOST_CHANGES = 1_000
#: The parameter under which a record has the changes to the variables of the step's own function.
CLOSURE = "(closure)"
_DATA_HINT = "Change a copy and return it."


def list_differences(arguments: Mapping[str, Argument], recorded: Header) -> list[tuple[str, str]]:
    """Return the parameter and the name of each hash that differs from the record."""
    differences = []
    for parameter, argument in arguments.items():
        for name, before in (recorded.hashes or {}).get(parameter, {}).items():
            if (argument.attribute_hashes.get(name) or argument.hashes.get(name, before)) != before:
                differences.append((parameter, name))
        unversioned = (recorded.unversioned_hashes or {}).get(parameter)
        if unversioned and legacy.has_different_data(argument, unversioned):
            differences.append((parameter, legacy.UNVERSIONED))
    return differences


def is_mismatch(job_run: DurableRun, argument: Argument, hash_name: str, call: str) -> bool:
    """Return whether a different hash is a ``StepMismatch`` instead of a divergence."""
    if hash_name == legacy.UNVERSIONED:
        return RECIPIENTS in argument.hashes and legacy.may_be_in_loop(
            job_run.calls.history, job_run.run.job, call
        )
    return hash_name == RECIPIENTS


def is_same_work(arguments: Mapping[str, Argument], recorded: Header) -> bool:
    """Return whether the hashes match another call's, except for the details that can differ between two tries."""
    return all(name.startswith(DETAILS) for _, name in list_differences(arguments, recorded))


def replay_effects(job_run: DurableRun, arguments: Mapping[str, Argument], recorded: Header) -> None:
    """Move a replayed call's files as its function did, and note or report what cannot be repeated."""
    for parameter, argument in arguments.items():
        effects = (recorded.argument_effects or {}).get(parameter, {})
        _replay_stream_use(job_run, recorded.call, parameter, argument, effects)
        inserted = argument.list_lost_inserts(effects)
        if inserted:
            lost_keys.note_replay(recorded.call, parameter, inserted)
        _note_lost_container(job_run, recorded.call, parameter, argument, effects)


def _replay_stream_use(
    job_run: DurableRun, step: str, parameter: str, argument: Argument, effects: Mapping[str, Any]
) -> None:
    for stream, use in zip(argument.streams, effects.get("streams", ()), strict=False):
        if not use:
            continue
        if stream.lacks_writes(use):
            job_run.calls.arguments.skipped_streams.add(stream, step, is_written=True)
            _report_change(job_run, step, parameter, "Open and write the file in one step.")
        elif not stream.repeat(use):
            job_run.calls.arguments.skipped_streams.add(stream, step, is_written=False)


def _note_lost_container(
    job_run: DurableRun, step: str, parameter: str, argument: Argument, effects: Mapping[str, Any]
) -> None:
    """Remember a container that lacks a change, in case a later step gets it."""
    is_returned = "returned" in effects  # The job should then use the result in place of the whole argument.
    part = argument.value if is_returned else argument.find_lost_container(effects)
    if part is None:
        return
    test = job_run.services.crash_test
    if test and test.is_read_later(part, is_returned=is_returned):
        _report_change(job_run, step, parameter, _DATA_HINT)
    else:
        with job_run.calls.arguments.lock:
            changes = job_run.calls.arguments.lost_changes
            changes[id(part)] = LostChange(step, parameter, part)
            if len(changes) > MAX_LOST_CHANGES:
                oldest = next(iter(changes))
                del changes[oldest]


def check_before_running(job_run: DurableRun, step: str, arguments: Mapping[str, Argument]) -> None:
    """Stop or report a step whose arguments lack what a replayed step did to them."""
    calls = job_run.calls
    for parameter, argument in arguments.items():
        for stream in argument.streams:
            earlier = calls.arguments.skipped_streams.find_step(stream)
            if earlier and stream.is_cycle:  # It starts at another item, but has lost none.
                calls.diverge(
                    f"Step {step!r} got a cycle in {parameter!r} that a replay of {earlier!r} does not advance.",
                    "Call next() in the job, and pass the item to the step.",
                )
            elif earlier:
                problem = (
                    f"called step {step!r} with an iterator or file in {parameter!r} that step {earlier!r} "
                    "used in an earlier run, which a replay does not repeat."
                )
                error = StepMismatch(
                    f"Job {job_run.run.job.id} {problem} Pass each step a list, or open the file in the step."
                )
                raise calls.replace_stop(calls.mismatch(error, f"It {problem}"))
        calls.shared.check_instances(argument.passed)
        for part, _ in argument.containers:
            change = calls.arguments.lost_changes.get(id(part))
            if change:
                _report_change(job_run, change.step, change.parameter, _DATA_HINT)
        # A worker doesn't report a lost key, because the step may not need it.
        lost_key = lost_keys.find_problem(argument) if job_run.services.crash_test else None
        if lost_key:
            calls.diverge(lost_key, lost_keys.CURE)


def report_attributes(
    job_run: DurableRun, step: str, parameter: str, argument: Argument, change: Change
) -> None:
    """Report attributes or variables that differ from the first run, unless they are not the job's own data."""
    holder, names = change.holder, change.names
    if outlives_run(job_run, holder, names[0], is_replaced=change.is_replaced):
        return
    if argument.is_client(holder, names):
        return
    hint = f"Return the new value of {names[0]!r} or, if it is a cache, start its name with an underscore."
    if is_model(holder):
        hint = f"Return the new value of {names[0]!r}, or save the instance in the step."
    elif find_table_type(holder):
        hint = "Change a copy, and return its rows or save it to a file."
    if parameter == CLOSURE or type(holder) in FUNCTION_TYPES:
        job_run.calls.diverge(f"Step {step!r} changed {names[0]!r}, which a replay does not repeat.", hint)
    else:
        _report_change(job_run, step, parameter, hint)


def outlives_run(job_run: DurableRun, holder: object, name: str, *, is_replaced: bool = False) -> bool:
    """Return whether an attribute or its object is a module's variable or in the job's closure. This is slow.

    A value that a step has replaced doesn't count, because it may be a constant that served as a default.
    """
    lasting, value = job_run.calls.arguments.lasting, read_state(holder).get(name)
    candidates = {
        id(one): one for one in (holder, None if is_replaced else value) if type(one) not in SCALARS
    }
    if not lasting.keys().isdisjoint(candidates):
        return True
    functions = list_functions(job_run.run.definition.function)
    closure = [pair for function in functions for pair in read_state(function).items()]
    if type(holder) in FUNCTION_TYPES and any(key == name and item is value for key, item in closure):
        return True
    # A module that loads lazily must not see the lookup.
    modules = (one for one in list(sys.modules.values()) if issubclass(type(one), ModuleType))
    groups = [list(object.__getattribute__(module, "__dict__").values()) for module in modules]
    for group in [[item for _, item in closure], *groups]:
        if found := candidates.keys() & map(id, group):
            lasting |= {key: candidates[key] for key in found}
            return True
    return False


def _report_change(job_run: DurableRun, step: str, parameter: str, hint: str) -> None:
    job_run.calls.diverge(
        f"Step {step!r} changed its argument {parameter!r}, which a replay does not repeat.", hint
    )
