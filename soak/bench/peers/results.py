"""Saved measurements and their statistics."""

from __future__ import annotations

import json
import math
import statistics
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple

RESULTS = Path(__file__).with_name("results.json")
PERCENTILES = {"p50": 50, "p99": 99}


class Summary(NamedTuple):
    """A median or pooled percentile, with the lowest and highest run."""

    value: float
    low: float
    high: float


def format_number(value: float) -> str:
    return f"{value:,.0f}" if value >= 100 or value == int(value) else f"{value:.1f}"


def percentile(samples: Sequence[float], percent: int) -> float:
    """Return a percentile by the nearest-rank method."""
    return sorted(samples)[math.ceil(len(samples) * percent / 100) - 1]


@dataclass
class Results:
    """Each scenario's setup, and a list of metrics or errors for each of its cases."""

    scenarios: dict[str, dict[str, Any]] = field(default_factory=dict)

    @classmethod
    def load(cls, path: Path) -> Results:
        return cls(json.loads(path.read_text())) if path.exists() else cls()

    def save(self, path: Path) -> None:
        path.parent.mkdir(parents=True, exist_ok=True)
        temporary = path.with_suffix(".tmp")
        temporary.write_text(json.dumps(self.scenarios, indent=1) + "\n")
        temporary.replace(path)

    def begin(self, scenario: str, setup: dict[str, str]) -> None:
        """Discard the scenario's earlier results, so that its cases are always measured side by side."""
        self.scenarios[scenario] = {"setup": {**setup, "Runs": "0"}, "pending": 0, "cases": {}}

    def begin_run(self, scenario: str, cases: int) -> None:
        saved = self.scenarios[scenario]
        saved["setup"]["Runs"] = str(int(saved["setup"]["Runs"]) + 1)
        saved["pending"] += cases

    def add(self, scenario: str, case: str, metrics: dict[str, Any]) -> None:
        metrics = {key: round(value, 2) if type(value) is float else value for key, value in metrics.items()}
        self.scenarios[scenario]["cases"].setdefault(case, []).append(metrics)

    def mark_measured(self, scenario: str) -> None:
        self.scenarios[scenario]["pending"] -= 1

    def values(self, scenario: str, case: str, metric: str) -> list[Any]:
        runs = self.scenarios.get(scenario, {}).get("cases", {}).get(case, [])
        return [run[metric] for run in runs if metric in run]

    def summary(self, scenario: str, case: str, metric: str = "rate") -> Summary | None:
        values = self.values(scenario, case, "latencies" if metric in PERCENTILES else metric)
        if not values:
            return None
        if metric not in PERCENTILES:
            return Summary(statistics.median(values), min(values), max(values))
        pooled = percentile([sample for run in values for sample in run], PERCENTILES[metric])
        per_run = [percentile(run, PERCENTILES[metric]) for run in values]
        return Summary(pooled, min(per_run), max(per_run))

    def problems(self) -> list[str]:
        """Describe the measurements that failed or were interrupted."""
        problems = []
        for name, scenario in self.scenarios.items():
            for case in scenario["cases"]:
                problems += [f"`{name}`, {case}: {error}" for error in self.values(name, case, "error")]
            if scenario["pending"]:
                problems.append(f"`{name}` was interrupted. Measurements left: {scenario['pending']}.")
        return problems
