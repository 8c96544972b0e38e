"""Find out what an earlier run of the job did with the tool calls of a model response."""

import json
import math
from dataclasses import replace
from itertools import count

from pydantic_ai import ToolCallPart

from django_belay.engine.caller.sequences import CallSequence
from django_belay.engine.durable.arguments.fingerprints import fingerprint_argument
from django_belay.engine.durable.history.index import History
from django_belay.exceptions import ConfigurationError
from django_belay.records.reserved import FAILED, STARTED
from django_belay.records.step_history import join_path


def get_prompt(call: ToolCallPart) -> str:
    arguments = call.args_as_dict()  # Validated arguments can have defaults that change between runs.
    return f"Call {call.tool_name} with {json.dumps(arguments, ensure_ascii=False)}?"


class ToolRound:
    """The records between the latest model response of an agent run and its next request.

    Attributes:
        sequence: The sequence of the agent run.
        calls: The response's tool calls by ID.
        missing: The names of the tools that an earlier run called and that the agent no longer has.
        running: The names of the steps that this run has started for the calls.
        is_over: Whether an earlier run made the next request, so that no further tool call may start.
    """

    def __init__(self, history: History, sequence: CallSequence) -> None:
        self._history, self.sequence = history, sequence
        self._call_sequences: dict[str, CallSequence] = {}
        self.start([])

    def start(self, calls: list[ToolCallPart]) -> None:
        self.calls = {call.tool_call_id: call for call in calls}
        self.missing: set[str] = set()
        self.running: list[str] = []
        self.is_over, self._end = False, math.inf
        self._approvals: dict[str, float] = {}
        for number in count(self.sequence.steps + 1):
            if not calls or (header := self._history.calls.get(f"{self.sequence.path}#{number}")) is None:
                break
            if (prompt := (header.arguments or {}).get("prompt")) is None:
                self.is_over, self._end = True, self._get_order(header.call)
                break
            self._approvals.setdefault(prompt, self._get_order(header.call))

    def get_sequence(self, call_id: str) -> CallSequence:
        """Return a call's sequence. Parallel calls start in any order, but their IDs are recorded."""
        outer, path = self.sequence, join_path(self.sequence.path, call_id)
        sequence = replace(outer, outer=outer, path=path, steps=0, counts={}, tasks=set())
        return self._call_sequences.setdefault(path, sequence)

    def was_accepted(self, call: ToolCallPart) -> bool:
        return self.has_started(call) or self.needed_approval(call)

    def has_started(self, call: ToolCallPart) -> bool:
        """Return whether the call's next step has a record, other than one of a later call with its ID."""
        return self._get_order(self._get_name(call)) < self._end

    def needed_approval(self, call: ToolCallPart) -> bool:
        """Return whether an approval was requested before the call's next step."""
        order = self._approvals.get(fingerprint_argument("prompt", get_prompt(call)), math.inf)
        return order < self._get_order(self._get_name(call))

    def check_finished(self, call: ToolCallPart) -> None:
        """Raise if a call that can no longer run has done part of its work, which the model would not learn."""
        name, steps = self._get_name(call), self._history.steps
        if self.has_started(call) and name not in steps and FAILED + name not in steps:
            raise ConfigurationError(
                f"Step {name!r} has started, but its tool is no longer available or rejects its arguments. "
                "Restore the tool. Then unfreeze the job, or retry it if it has failed."
            )

    def _get_name(self, call: ToolCallPart) -> str:
        sequence = self.get_sequence(call.tool_call_id)
        return join_path(sequence.path, f"{call.tool_name}#{sequence.steps + 1}")

    def _get_order(self, step: str) -> float:
        names = [name for name in (step, FAILED + step, STARTED + step) if name in self._history.steps]
        return min(map(self._history.get_position, names), default=math.inf)
