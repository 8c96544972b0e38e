"""Internals of Pydantic AI, with which its own durable engines record a tool's changes to the agent run."""

from typing import Any

from pydantic_ai import RunContext
from pydantic_ai._enqueue import UnitSideEffects, recording_unit_side_effects, unit_bodies_run_here
from pydantic_ai.capabilities.abstract import select_workspace
from pydantic_ai.durable_exec._toolset import apply_unit_side_effects, guard_run_context
from pydantic_ai.workspaces import UnavailableWorkspace, Workspace, WorkspaceRef

__all__ = [
    "UnitSideEffects",
    "apply_unit_side_effects",
    "guard_run_context",
    "recording_unit_side_effects",
    "restore_workspace",
    "unit_bodies_run_here",
]


def restore_workspace(ctx: RunContext[Any], ref: WorkspaceRef, *, reason: str) -> None:
    """Attach the run's workspace to another environment. If no capability supplies it, using it raises ``reason``."""
    restored = ctx.root_capability and select_workspace(ctx.root_capability, ctx, ref=ref)
    innermost = ctx.workspace
    while isinstance(innermost._backend, Workspace):  # Keep the wrappers, which may restrict it.
        innermost = innermost._backend
    innermost._backend = restored.backend if restored else UnavailableWorkspace(reason)
