"""Record what a tool changes through its ``RunContext``, or refuse the change, because a replay skips the tool.

As in Pydantic AI's own engines, a recorded tool's messages, events and capability state are stored with its outcome
and applied from there in every run. So are its changes to ``metadata``, and the identity of its workspace.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from copy import deepcopy
from dataclasses import dataclass, field, fields, replace
from functools import wraps
from typing import Any, Final, NoReturn

from pydantic import TypeAdapter
from pydantic_ai import ModelMessage, RunContext, UserError
from pydantic_ai.durable_exec import JSON_CODEC
from pydantic_ai.workspaces import WorkspaceRef

from django_belay._compat import pydantic_ai as internals
from django_belay.contract.job import JSON
from django_belay.contract.refusals import recurring
from django_belay.engine.caller.sequences import current_sequence
from django_belay.engine.durable.arguments.fingerprints import context_types

#: The methods of ``RunContext`` whose effect is not recorded, so that only a tool that runs again can call them.
UNRECORDED: Final = (
    "cancel",
    "dequeue",
    "load_capability",
    "request_compaction",
    "set_enqueue_priority",
    "submit_output",
    "unload_capability",
)
_LIST_CHANGES: Final = (
    "__delitem__", "__iadd__", "__imul__", "__setitem__", "append", "clear", "extend", "insert", "pop", "remove",
    "reverse", "sort",
)  # fmt: skip
_METADATA = TypeAdapter[Any](Any)


def _refuse(change: str) -> NoReturn:
    raise recurring(
        UserError(
            f"{change} would be lost when the job resumes, because a finished tool call does not run again. "
            "Declare the tool with durable=False, and put its other work in steps."
        )
    )


def _guard(name: str) -> Callable[..., Any]:
    method = getattr(RunContext, name)

    @wraps(method)
    def guarded(self: ToolContext, *args: Any, **kwargs: Any) -> Any:
        if _count_steps() > self.depth:
            raise recurring(
                UserError(
                    f"{name}() would be lost when the job resumes, because a finished step does not run again. "
                    "Call it in the tool itself, outside the tool's steps."
                )
            )
        if self.is_recorded and name in UNRECORDED:
            _refuse(f"{name}()")
        return method(self, *args, **kwargs)

    return guarded


def _count_steps() -> int:
    sequence = current_sequence.get()
    return len(sequence.parents) if sequence else 0


@dataclass(repr=False, kw_only=True)
class ToolContext(RunContext[Any]):
    """The context of a tool in a job.

    Attributes:
        is_recorded: Whether the tool call is a step.
        depth: The number of steps that the tool's own code is inside.
        snapshots: The metadata as it was when the tool first used it, if it has. Copies of the context share the list.
    """

    is_recorded: bool
    depth: int
    snapshots: list[dict[str, Any]] = field(default_factory=list)

    @property  # type: ignore[misc]
    def metadata(self) -> dict[str, Any] | None:
        if self.is_recorded and not self.snapshots:
            self.snapshots.append(_take_snapshot(self._shared_metadata or {}))
        return self._shared_metadata

    @metadata.setter
    def metadata(self, value: dict[str, Any] | None) -> None:
        self._shared_metadata = value

    @classmethod
    def create(cls, ctx: RunContext[Any], *, is_recorded: bool) -> ToolContext:
        values = {item.name: getattr(ctx, item.name) for item in fields(RunContext) if item.init}
        return cls(**values, is_recorded=is_recorded, depth=_count_steps())


class _History(list[ModelMessage]):
    """The messages that a recorded tool can read. A copy of them is a plain list."""

    def __reduce_ex__(self, protocol: Any) -> tuple[Any, ...]:
        return list, (list(self),)


for _name in ("enqueue", *UNRECORDED):
    setattr(ToolContext, _name, _guard(_name))
for _name in _LIST_CHANGES:
    setattr(_History, _name, lambda *args, **kwargs: _refuse("A change to the run's messages"))
context_types.add(ToolContext)


@dataclass
class Recording:
    """The context for a recorded tool call and, once that has ended, its changes."""

    ctx: ToolContext
    changes: dict[str, JSON] = field(default_factory=dict)


@contextmanager
def record_changes(ctx: RunContext[Any]) -> Iterator[Recording]:
    """Collect the changes of a tool call. Catch its exception inside the block."""
    guarded = internals.guard_run_context(ctx, unit_noun="step", container_noun="job")
    # Parallel calls share the metadata, as in a plain agent. With a copy each, one would overwrite the other's change.
    guarded = replace(guarded, messages=_History(ctx.messages), metadata=ctx.metadata)
    recording = Recording(ToolContext.create(guarded, is_recorded=True))
    with internals.recording_unit_side_effects() as effects:
        yield recording
    changes = recording.changes
    if effects:
        changes["effects"] = JSON_CODEC.dump(internals.UnitSideEffects, effects)
    # What changed before the tool first used the metadata is the work of a parallel call, which may run again.
    if snapshots := recording.ctx.snapshots:
        changes |= _dump_metadata(snapshots[0], ctx.metadata or {})
    # A local directory is not created for the run, and its path may change with a deployment.
    if (ref := ctx.workspace.ref) and ref.provider != "local":
        changes["workspace"] = JSON_CODEC.dump(WorkspaceRef, ref)


def _dump_metadata(before: dict[str, Any], metadata: dict[str, Any]) -> dict[str, JSON]:
    changes: dict[str, JSON] = {}
    if updated := [key for key, snapshot in _take_snapshot(metadata).items() if before.get(key) != snapshot]:
        changes["metadata"] = {key: _convert_to_json(metadata, key) for key in updated}
    if removed := [key for key in before if key not in metadata]:
        changes["removed_metadata"] = removed
    return changes


def _take_snapshot(value: Any) -> Any:
    """Return something that differs once a value has been replaced, or a list or dictionary in it has changed."""
    if isinstance(value, dict):
        items = list(value.items())  # A tool's thread may change it.
        return {key: _take_snapshot(item) for key, item in items}
    if isinstance(value, list):
        return [_take_snapshot(item) for item in value]
    return id(value), value  # Equal IDs spare the object's own comparison, which may raise.


def _convert_to_json(metadata: dict[str, Any], key: str) -> JSON:
    """Return an entry as JSON, and make this run see it as a resumed one will."""
    try:
        data = _METADATA.dump_python(metadata[key], mode="json")
    except ValueError:
        _refuse(f"The value of metadata[{key!r}], which is not JSON data,")
    if not _is_json(metadata[key]):
        metadata[key] = deepcopy(data)
    return data


def _is_json(value: Any) -> bool:
    if isinstance(value, dict):
        return all(type(key) is str and _is_json(item) for key, item in value.items())
    if isinstance(value, list):
        return all(map(_is_json, value))
    return value is None or type(value) in (str, int, float, bool)


async def apply_changes(ctx: RunContext[Any], changes: JSON, *, has_run: bool, run_here: set[str]) -> None:
    """Apply a tool call's recorded changes.

    If the call ``has_run`` in this run, its changes to the metadata are there already. The calls in ``run_here`` have
    already delivered their events.
    """
    if ctx.metadata is not None and not has_run:
        ctx.metadata.update(changes.get("metadata", {}))
        for key in changes.get("removed_metadata", ()):
            ctx.metadata.pop(key, None)
    if "workspace" in changes and ctx.workspace.attached:
        ref = JSON_CODEC.load(WorkspaceRef, changes["workspace"])
        if ref != ctx.workspace.ref:
            reason = (
                f"The job has resumed, and no capability supplies its workspace {ref.id!r}. "
                "Create the workspace in a step, and pass the same one in every run."
            )
            internals.restore_workspace(ctx, ref, reason=reason)
    if "effects" in changes:
        effects = JSON_CODEC.load(internals.UnitSideEffects, changes["effects"])
        await internals.apply_unit_side_effects(ctx, effects, run_here=run_here)
