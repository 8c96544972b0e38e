"""Record tool calls as steps, and request approval for those that need it."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field, replace
from datetime import timedelta
from typing import Any

from pydantic import ConfigDict, TypeAdapter
from pydantic_ai import (
    ApprovalRequired,
    DeferredToolRequests,
    DeferredToolResults,
    ModelRetry,
    RunContext,
    ToolDenied,
    ToolFailed,
    ToolReturn,
)
from pydantic_ai.capabilities import AbstractCapability
from pydantic_ai.toolsets import AbstractToolset, ToolsetTool, WrapperToolset

from django_belay import approvals
from django_belay.contract.job import JSON
from django_belay.contract.step_history import join_path
from django_belay.engine.context.frames import Frame
from django_belay.engine.context.scheduler import GRACE_S
from django_belay.exceptions import Interrupt
from django_belay.steps import step

# Pydantic accepts a configuration for a list of dataclasses, but not for a single one.
_RESULTS = TypeAdapter(list[ToolReturn], config=ConfigDict(ser_json_bytes="base64", val_json_bytes="base64"))


@dataclass
class ToolSteps(AbstractCapability[Any]):
    """Records the tool calls and approvals of one agent run."""

    frame: Frame
    approval_timeout: float | timedelta | None

    def get_wrapper_toolset(self, toolset: AbstractToolset[Any]) -> AbstractToolset[Any]:
        return _RecordedToolset(toolset, self.frame)

    async def handle_deferred_tool_calls(
        self, ctx: RunContext[Any], *, requests: DeferredToolRequests
    ) -> DeferredToolResults | None:
        results = DeferredToolResults()
        for call in requests.approvals:
            arguments = call.args_as_dict()  # Validated arguments can have defaults that change between runs.
            prompt = f"Call {call.tool_name} with {json.dumps(arguments, ensure_ascii=False)}?"
            with self.frame.entered():
                decision = await approvals.arequest(prompt, timeout=self.approval_timeout)
            reason = "The approval request timed out." if decision.timed_out else decision.comment
            denial = ToolDenied(f"The tool call was denied. {reason}".strip())
            results.approvals[call.tool_call_id] = decision.approved or denial
        return results if results.approvals else None


@dataclass
class _RecordedToolset(WrapperToolset[Any]):
    frame: Frame
    call_frames: dict[str, Frame] = field(default_factory=dict)
    running: set[asyncio.Future[None]] = field(default_factory=set)

    async def call_tool(
        self, name: str, tool_args: dict[str, Any], ctx: RunContext[Any], tool: ToolsetTool[Any]
    ) -> Any:
        @step(name=name)
        async def call() -> JSON:
            value = await self.wrapped.call_tool(name, tool_args, ctx, tool)
            result = value if isinstance(value, ToolReturn) else ToolReturn(value)
            [data] = _RESULTS.dump_python([result], mode="json", by_alias=True)
            return {**data, "is_plain": result is not value}

        # Parallel calls start in any order, but their IDs are part of the recorded model response.
        path = join_path(self.frame.path, str(ctx.tool_call_id))
        frame = replace(self.frame, outer=self.frame, path=path, steps=0, counts={}, tasks=set())
        async with self._finishing_others():
            with self.call_frames.setdefault(path, frame).entered():
                if tool.tool_def.durable is False:
                    return await self.wrapped.call_tool(name, tool_args, ctx, tool)
                data = await call()
        [result] = _RESULTS.validate_python([data])
        return result.return_value if data["is_plain"] else result

    @asynccontextmanager
    async def _finishing_others(self) -> AsyncIterator[None]:
        """Hold an exception until parallel calls are recorded, because Pydantic AI would cancel them."""
        self.running.add(finished := asyncio.get_running_loop().create_future())
        try:
            try:
                yield
            finally:
                self.running.remove(finished)
                finished.set_result(None)
        except (Exception, Interrupt) as error:
            if self.running and not isinstance(error, ModelRetry | ToolFailed | ApprovalRequired):
                await asyncio.wait(self.running, timeout=GRACE_S)
            raise
