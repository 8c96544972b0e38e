"""Test helpers that run jobs, control time and check what was enqueued, using the real storage backend."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from django_belay.testing._assertions import assert_enqueued, assert_not_enqueued
    from django_belay.testing._case import BelayTestMixin
    from django_belay.testing._drain import DrainedRun, DrainReport, adrain, drain, run_inline
    from django_belay.testing._time import Crons, override_belay, simulated_time
    from django_belay.testing.clock import SimClock

__all__ = [
    "BelayTestMixin",
    "Crons",
    "DrainReport",
    "DrainedRun",
    "SimClock",
    "adrain",
    "assert_enqueued",
    "assert_not_enqueued",
    "drain",
    "override_belay",
    "run_inline",
    "simulated_time",
]

# Imported on first use, because pytest loads the plugin before Django's settings are configured.
_LAZY = {
    "_assertions": ["assert_enqueued", "assert_not_enqueued"],
    "_case": ["BelayTestMixin"],
    "_drain": ["DrainReport", "DrainedRun", "adrain", "drain", "run_inline"],
    "_time": ["Crons", "override_belay", "simulated_time"],
    "clock": ["SimClock"],
}


def __getattr__(name: str) -> Any:
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    from importlib import import_module

    module = next(module for module, names in _LAZY.items() if name in names)
    return getattr(import_module(f"{__name__}.{module}"), name)


def __dir__() -> list[str]:
    return sorted(__all__)
