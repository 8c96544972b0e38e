"""Helpers that ``test_backend_equivalence.py`` shares with other test modules."""

from __future__ import annotations

from hypothesis import HealthCheck, settings

SETTINGS = settings(
    max_examples=32,
    stateful_step_count=25,
    database=None,
    report_multiple_bugs=False,
    suppress_health_check=list(HealthCheck),
)
