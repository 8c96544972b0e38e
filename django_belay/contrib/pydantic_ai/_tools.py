"""Record tool calls as steps, and request approval for those that need it."""

import sys
from copy import copy
from dataclasses import dataclass, replace
from typing import Any

from pydantic import ConfigDict, TypeAdapter, ValidationError
from pydantic_ai import (
    ApprovalRequired,
    CallDeferred,
    DeferredToolRequests,
    DeferredToolResults,
    ModelResponse,
    ModelRetry,
    RunContext,
    RunUsage,
    Tool,
    ToolCallPart,
    ToolDenied,
    ToolFailed,
    ToolReturn,
)
from pydantic_ai.capabilities import AbstractCapability
from pydantic_ai.toolsets import (
    AbstractToolset,
    CombinedToolset,
    FunctionToolset,
    ToolsetTool,
    WrapperToolset,
)

from django_belay import approvals
from django_belay._compat.pydantic_ai import unit_bodies_run_here
from django_belay.contract.job import JSON
from django_belay.contrib.pydantic_ai._run_changes import ToolContext, apply_changes, record_changes
from django_belay.contrib.pydantic_ai._tool_rounds import ToolRound, get_prompt
from django_belay.engine.durable.arguments.fingerprints import context_types
from django_belay.engine.durable.step_calls.step_retries import expected_errors
from django_belay.exceptions import Interrupt
from django_belay.parsing.durations import Duration
from django_belay.steps import current_step, require_job_run, step

# Pydantic accepts a configuration for a list of dataclasses, but not for a single one.
_RESULTS = TypeAdapter(list[ToolReturn], config=ConfigDict(ser_json_bytes="base64", val_json_bytes="base64"))
_USAGE = TypeAdapter(RunUsage)
# The key, in a tool's result or the attributes of its exception, for the usage of the agents that it ran.
_DELEGATED = "_belay_usage"
# The key, in the same places, for its changes to the agent run.
_CHANGES = "_belay_changes"

context_types.add(RunContext)  # Its run ID and timestamps differ when a @step tool resumes.
expected_errors.update([ApprovalRequired, CallDeferred, ModelRetry, ToolFailed])


@dataclass
class ToolSteps(AbstractCapability[Any]):
    """Records the tool calls and approvals of one agent run. Its history overrides changes to the tools."""

    approval_timeout: Duration | None
    tool_round: ToolRound

    def get_wrapper_toolset(self, toolset: AbstractToolset[Any]) -> AbstractToolset[Any]:
        return _RecordedToolset(toolset, self.tool_round)

    async def after_model_request(
        self, ctx: RunContext[Any], *, response: ModelResponse, **_: Any
    ) -> ModelResponse:
        """Substitute the tools that an earlier run called and that have since been hidden or removed."""
        self.tool_round.start(response.tool_calls)
        manager = ctx.tool_manager
        assert manager is not None
        for call in response.tool_calls:
            if manager.get_tool_def(call.tool_name) is None and self.tool_round.was_accepted(call):
                self.tool_round.missing.add(call.tool_name)
                tool = Tool.from_schema(lambda: None, call.tool_name, None, {"type": "object"})
                toolset = _RecordedToolset(FunctionToolset([tool], max_retries=sys.maxsize), self.tool_round)
                manager.tools = {**(manager.tools or {}), **await CombinedToolset([toolset]).get_tools(ctx)}
        return response

    async def wrap_tool_validate(
        self, ctx: RunContext[Any], *, call: ToolCallPart, args: Any, handler: Any, **_: Any
    ) -> Any:
        """Accept the arguments of a call that an earlier run accepted."""
        try:
            return await handler(args)
        except Exception:
            is_known = self.tool_round.has_started if ctx.tool_call_approved else self.tool_round.was_accepted
            if not is_known(call):
                raise
        assert ctx.tool_manager is not None
        schema = (ctx.tool_manager.tools or {})[call.tool_name].args_validator
        try:
            return schema.validate_json(call.args_as_json_str(), context=ctx.validation_context)
        except ValidationError:
            self.tool_round.check_finished(call)
            return call.args_as_dict()

    async def handle_deferred_tool_calls(
        self, ctx: RunContext[Any], *, requests: DeferredToolRequests
    ) -> DeferredToolResults | None:
        results, tool_round = DeferredToolResults(), self.tool_round
        for call in requests.approvals:
            if not tool_round.needed_approval(call) and (tool_round.has_started(call) or tool_round.is_over):
                results.approvals[call.tool_call_id] = tool_round.has_started(call)  # The requirement is new.
                continue
            with tool_round.sequence.entered():
                decision = await approvals.arequest(get_prompt(call), timeout=self.approval_timeout)
            reason = "The approval request timed out." if decision.timed_out else decision.comment
            denial = ToolDenied(f"The tool call was denied. {reason}".strip())
            results.approvals[call.tool_call_id] = decision.approved or denial
        return results if results.approvals else None


@dataclass
class _RecordedToolset(WrapperToolset[Any]):
    tool_round: ToolRound

    async def call_tool(
        self, name: str, tool_args: dict[str, Any], ctx: RunContext[Any], tool: ToolsetTool[Any]
    ) -> Any:
        has_run = False

        @step(name=name, max_attempts=1)
        async def call() -> JSON:
            nonlocal has_run
            has_run = True
            tool_round.running.append(current_step().name)  # A long name loses the agent run's prefix.
            # Parallel calls share the run's usage, so count this call's part in a copy.
            before, usage = copy(ctx.usage), copy(ctx.usage)
            failure = None
            with record_changes(replace(ctx, usage=usage)) as recording:
                try:
                    value = await self.wrapped.call_tool(name, tool_args, recording.ctx, tool)
                except Exception as error:
                    failure = error
            extra = _dump_usage(usage - before) | ({_CHANGES: recording.changes} if recording.changes else {})
            if failure is not None:
                vars(failure).pop(_CHANGES, None)  # Those of an agent that the tool ran.
                vars(failure).update(extra)
                raise failure
            result = value if isinstance(value, ToolReturn) else ToolReturn(value)
            [data] = _RESULTS.dump_python([result], mode="json", by_alias=True)
            return {**data, "is_plain": result is not value, **extra}

        tool_round, is_durable = self.tool_round, tool.tool_def.durable is not False
        if part := tool_round.calls.get(str(ctx.tool_call_id)):
            if tool_round.needed_approval(part) and not ctx.tool_call_approved:
                raise ApprovalRequired
            if name in tool_round.missing:
                tool_round.check_finished(part)
            is_closed = name in tool_round.missing or (is_durable and tool_round.is_over)
            if is_closed and not tool_round.has_started(part):
                raise ToolFailed("The tool call was rejected and did not run.")
        try:
            with unit_bodies_run_here() as run_here, tool_round.get_sequence(str(ctx.tool_call_id)).entered():
                if not is_durable:
                    own = ToolContext.create(ctx, is_recorded=False)
                    return await self.wrapped.call_tool(name, tool_args, own, tool)
                data = await call()
        except (Exception, Interrupt) as error:
            if is_durable:
                ctx.usage.incr(_USAGE.validate_python(getattr(error, _DELEGATED, {})))
                await apply_changes(ctx, getattr(error, _CHANGES, {}), has_run=has_run, run_here=run_here)
            if not isinstance(error, ModelRetry | ToolFailed | ApprovalRequired):
                # Pydantic AI is about to cancel the parallel calls, so let them be recorded first.
                await require_job_run().coordinator.wait_for_steps(
                    (f"{tool_round.sequence.path}/", *tool_round.running)
                )
            raise
        ctx.usage.incr(_USAGE.validate_python(data.get(_DELEGATED, {})))
        await apply_changes(ctx, data.get(_CHANGES, {}), has_run=has_run, run_here=run_here)
        [result] = _RESULTS.validate_python([data])
        return result.return_value if data["is_plain"] else result


def _dump_usage(usage: RunUsage) -> dict[str, JSON]:
    return {_DELEGATED: _USAGE.dump_python(usage, mode="json")} if usage.has_values() else {}
