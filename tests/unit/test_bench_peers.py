"""The statistics and the page of ``python -m soak.bench.peers``."""

from __future__ import annotations

from pathlib import Path
from typing import Any
from xml.etree import ElementTree

import pytest

from soak.bench.peers import chart, page
from soak.bench.peers.measurements import check_acks
from soak.bench.peers.results import RESULTS, Results
from soak.bench.peers.scenarios import schedule
from soak.bench.peers.servers import MeasurementError
from soak.bench.peers.systems import ASYNCPG, BELAY, PSYCOPG
from soak.bench.site import ROOT

OURS, PEER = BELAY.name, ASYNCPG.name


def make_results(scenarios: dict[str, dict[str, list[dict[str, Any]]]]) -> Results:
    results = Results()
    for name, cases in scenarios.items():
        results.begin(name, {"Commit": "aaa", "Scale": "1"}, planned=0)
        for case, runs in cases.items():
            for metrics in runs:
                results.add(name, case, metrics)
    return results


def rates(*values: float) -> list[dict[str, Any]]:
    return [{"rate": value} for value in values]


def test_failed_run_is_reported_and_left_out_of_the_median() -> None:
    text = page.render(make_results({"drain-10": {OURS: [*rates(9000, 1000, 2000), {"error": "Crashed."}]}}))
    assert "| Drain, concurrency 10 (jobs/s) | 2,000 (1,000–9,000) | – |" in text
    assert "- `drain-10`, django_belay: Crashed." in text
    assert "- `orm` was not measured." in text


def test_latency_percentiles_pool_all_runs() -> None:
    runs = [{"latencies": list(range(start, start + 100))} for start in (201, 1, 101)]
    results = make_results({"latency": {OURS: runs}})
    assert results.summary("latency", OURS, "p50") == (150, 50, 250)
    assert results.summary("latency", OURS, "p99") == (297, 99, 299)


def test_targets_are_computed() -> None:
    scenarios = {
        "drain-100": {OURS: [{"rate": 1050, "worker_rss": 61, "worker_pss": 50}], PEER: rates(1000)},
        "async": {OURS: rates(1100)},
        "latency": {OURS: [{"latencies": [2, 2, 5]}], PEER: [{"latencies": [4]}]},
    }
    text = page.render(make_results(scenarios))
    assert f"| Drain, concurrency 10 | At least 1 × {PEER} | – | **Not measured** |" in text
    assert f"| Drain, concurrency 100 | At least 1.1 × {PEER} | 1.05 | **Missed** |" in text
    assert f"| Async jobs, concurrency 100 | At least 1.1 × {PEER} | 1.10 | Met |" in text
    assert f"p50 | At most 1 × {PEER} | 0.50 | Met |" in text
    assert "p99 | At most 2 × p50 | 2.50 | **Missed** |" in text
    assert "RSS, concurrency 100 | At most 60 MiB | 61.00 | **Missed** |" in text
    assert "PSS, concurrency 100 | At most 60 MiB | 50.00 | Met |" in text


def test_sizing_guide_is_computed() -> None:
    constant = {"rate": 100, "rows": 2**14, "table_mib": 8, "autovacuums": 1, "worker_rss": 50}
    scenarios = {
        "scaling": {
            str(count): [{"rate": rate, "total_pss": 30 + 40 * count, "connections": 3 * count}]
            for count, rate in ((1, 500), (2, 950), (4, 1000))
        },
        "scaling-io": {"1": rates(180), "2": rates(320), "4": rates(400)},
        "sustained": {OURS: [{"minute": n, "ran": 6000 * n, "pruned": 3000 * n, **constant} for n in (1, 2)]},
    }
    text = page.render(make_results(scenarios))
    assert "add at least 25% for overhead. This held up to 320 jobs/s" in text
    assert "peaked at 1,000 jobs/s on this machine, and `--processes 2`" in text
    assert "30 MiB per worker plus 40 MiB per worker process" in text
    assert "held 12 connections, or 3.0 per process" in text
    assert "ran 100 jobs/s and pruned 50 jobs/s" in text
    assert "about 512 bytes" in text


def test_repeating_a_scenario_replaces_only_its_results(tmp_path: Path) -> None:
    make_results({name: {OURS: rates(1)} for name in ("orm", "async", "steps")}).save(tmp_path / "saved.json")
    results = Results.load(tmp_path / "saved.json")
    results.begin("orm", {"Commit": "bbb", "Scale": "0.5"}, planned=3)
    results.add("orm", OURS, {"rate": 2})
    results.mark_measured("orm")
    assert [results.values(name, OURS, "rate") for name in ("orm", "steps")] == [[2], [1]]
    text = page.render(results)
    assert "| Commit | aaa; bbb for `orm` |" in text
    assert "`orm` was interrupted. Measurements left: 2." in text
    assert "`orm` used 0.5 times" in text


def test_published_page_matches_the_saved_results() -> None:
    """If this fails, run ``python -m soak.bench.peers --render``."""
    results, path = Results.load(RESULTS), ROOT / "docs/reference/performance.md"
    assert path.read_text(encoding="utf-8") == page.render(results)
    assert path.with_suffix(".svg").read_text(encoding="utf-8") == chart.render(results)


def test_bars_are_proportional_to_the_medians() -> None:
    svg = chart.render(make_results({"drain-10": {OURS: rates(10, 50, 60), PEER: rates(100)}}))
    widths = [int(bar.attrib["width"]) for bar in ElementTree.fromstring(svg).findall("{*}g/{*}rect")]
    assert widths == [chart.BAR_WIDTH / 2, chart.BAR_WIDTH]


def test_systems_alternate_and_the_sustained_run_is_last() -> None:
    *order, last = schedule(["latency", "sustained"], runs=2)
    assert [case for _, case in order] == [OURS, PEER, PSYCOPG.name, PEER, PSYCOPG.name, OURS]
    assert last == ("sustained", OURS)


def test_jobs_that_were_not_acked_fail_the_measurement() -> None:
    check_acks(1000, 980, slots=10)
    with pytest.raises(MeasurementError, match="only 900"):
        check_acks(1000, 900, slots=10)
