"""The storage protocol and its records, with one module per topic.

Methods are synchronous, and atomic unless they work in batches. Callers pass the current time as ``now``, so
backends never depend on their own clock (§2). Logic that the wire contract defines belongs in
:mod:`django_belay.contract`, where both backends share it.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from django_belay.storage.base.acks import Ack, AckGroupError, AckResult, Applied, Stale
    from django_belay.storage.base.claims import (
        Claimed,
        ClaimRound,
        Demand,
        LimitedDemand,
        Reclaimed,
        Renewal,
    )
    from django_belay.storage.base.control import Controlled, ReasonCode
    from django_belay.storage.base.jobs import ChildOutcome, Inserted, JobFilter, MemberState, QueueStats
    from django_belay.storage.base.maintenance import SharedSweeps
    from django_belay.storage.base.protocol import Capabilities, Listener, Storage
    from django_belay.storage.base.runtime import CronRow, ForeignCronRow, NodeRow, QueueRow
    from django_belay.storage.base.steps import (
        SHORT_HISTORY_STEPS,
        SHORT_STEP_BYTES,
        NewStep,
        StartResult,
        StepWritten,
    )

# Imported on first use, because a process that opens no storage needs only a few of the records.
_LAZY = {
    "acks": ["Ack", "AckGroupError", "AckResult", "Applied", "Stale"],
    "claims": ["Claimed", "ClaimRound", "Demand", "LimitedDemand", "Reclaimed", "Renewal"],
    "control": ["Controlled", "ReasonCode"],
    "jobs": ["ChildOutcome", "Inserted", "JobFilter", "MemberState", "QueueStats"],
    "maintenance": ["SharedSweeps"],
    "protocol": ["Capabilities", "Listener", "Storage"],
    "runtime": ["CronRow", "ForeignCronRow", "NodeRow", "QueueRow"],
    "steps": ["SHORT_HISTORY_STEPS", "SHORT_STEP_BYTES", "NewStep", "StartResult", "StepWritten"],
}

if not TYPE_CHECKING:  # A type checker would accept any name.

    def __getattr__(name: str) -> Any:
        module = next((module for module, names in _LAZY.items() if name in names), None)
        if module is None:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        return globals().setdefault(name, getattr(import_module(f"{__name__}.{module}"), name))
