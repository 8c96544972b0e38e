"""The statistics and the page of ``python -m soak.bench.peers``."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any
from xml.etree import ElementTree

import pytest

from soak.bench.peers import chart, page, readme
from soak.bench.peers.deployment import DISTANT, PERSISTENT
from soak.bench.peers.drivers import probe
from soak.bench.peers.measurements import check_acks, drain
from soak.bench.peers.results import RESULTS, Results
from soak.bench.peers.scenarios import SCENARIOS, schedule, with_baselines
from soak.bench.peers.servers import MeasurementError
from soak.bench.peers.systems import ASYNCPG, BELAY, CELERY, DBOS, PROCRASTINATE, PSYCOPG, TASKS_DB
from soak.bench.site import ROOT

OURS, PEER = BELAY.name, ASYNCPG.name
SETUP = {"Date": "2020-01-01", "Commit": "aaa", "Machine": "Z80, 2 cores", "Scale": "1"}


def make_results(scenarios: dict[str, dict[str, list[dict[str, Any]]]]) -> Results:
    results = Results()
    for name, cases in scenarios.items():
        results.begin(name, SETUP)
        for case, runs in cases.items():
            for metrics in runs:
                results.add(name, case, metrics)
    return results


def rates(*values: float) -> list[dict[str, Any]]:
    return [{"rate": value} for value in values]


def test_failed_run_is_reported_and_left_out_of_the_median() -> None:
    text = page.render(make_results({"drain-10": {OURS: [*rates(9000, 1000, 2000), {"error": "Crashed."}]}}))
    assert "| django_belay | 2,000 (1,000–9,000) | – |" in text
    assert "- `drain-10`, django_belay: Crashed." in text
    assert "- `orm` was not measured." in text


def test_latency_percentiles_pool_all_runs() -> None:
    runs = [{"latencies": list(range(start, start + 100))} for start in (201, 1, 101)]
    results = make_results({"latency": {OURS: runs}})
    assert results.summary("latency", OURS, "p50") == (150, 50, 250)
    assert results.summary("latency", OURS, "p99") == (297, 99, 299)


def test_shapes_show_their_share_beside_the_peers() -> None:
    runs = [{"rate": 400, "percent": 40}, {"rate": 900, "percent": 30}, {"rate": 500, "percent": 55}]
    cases = {OURS: runs, OURS + DISTANT: rates(70), PEER + DISTANT: [{"rate": 60, "percent": 6}]}
    text = page.render(make_results({"global": cases}))
    assert f"| `global` | 500 (400–900) **40%** | – | {PEER}: – |" in text
    assert f"| `global` | 70 | {PEER}: 60 **6%** |" in text


def test_empty_slot_time_is_derived_from_the_rate() -> None:
    text = page.render(make_results({"io": {OURS: rates(250, 400, 320)}}))
    assert "| django_belay | 11.2 (5–20) |" in text


def test_long_jobs_are_compared_with_dbos_at_the_same_distance() -> None:
    times = {OURS: (4, 6), DBOS.name: (8, 8), OURS + DISTANT: (10, 30), DBOS.name + DISTANT: (40, 20)}
    cases = {label: [{"short": short, "long": long}] for label, (short, long) in times.items()}
    text = page.render(make_results({"chat": cases, "calls": {OURS: cases[OURS]}}))
    assert f"| `chat` | {OURS} | 4 | 6 | 1.50 | 0.50 | 0.75 |" in text
    assert f"| `chat` | {OURS}{DISTANT} | 10 | 30 | 3.00 | 0.25 | 1.50 |" in text
    assert f"| `calls` | {OURS} | 4 | 6 | 1.50 | – | – |" in text
    assert f"| `polls` | {OURS} | – | – | – | – | – |" in text


def test_long_job_that_skips_work_fails_the_measurement() -> None:
    with pytest.raises(RuntimeError, match="wrong reply"):
        probe.time_items("chat", 3, 0, request=lambda number: None, result=lambda: 3)
    with pytest.raises(RuntimeError, match="wrong result"):
        probe.time_items("calls", 3, 0, request=lambda number: None, result=lambda: 1)


def test_every_shape_has_a_baseline_that_is_measured_first() -> None:
    assert with_baselines(["paid", "noisy-10k"]) == ["drain-10", "steps", "paid", "io", "noisy-10k"]
    for name, scenario in SCENARIOS.items():
        if scenario.baseline:
            assert with_baselines([name])[-2:] == [scenario.baseline, name]
            assert scenario.cases.keys() <= SCENARIOS[scenario.baseline].cases.keys()


def test_readme_quotes_the_orm_rates_with_persistent_connections() -> None:
    cases = {OURS: rates(900), OURS + PERSISTENT: rates(600)}
    for peer, rate in ((CELERY, 1200), (PROCRASTINATE, 300), (TASKS_DB, 200)):
        cases |= {peer.name: rates(100), peer.name + PERSISTENT: rates(rate)}
    text = " ".join(readme.render(make_results({"orm": cases}), readme.PATH.read_text("utf-8")).split())
    assert "0.5 times that of Celery (Redis), 2.0 times that of Procrastinate and 3.0 times" in text
    assert "no-op jobs" not in text


def test_sizing_guide_is_computed() -> None:
    constant = {"rate": 100, "rows": 2**14, "table_mib": 8, "autovacuums": 1, "worker_rss": 50}
    one, two, four = (
        [{"rate": rate, "total_pss": 30 + 40 * count, "connections": 3 * count}]
        for count, rate in ((1, 500), (2, 950), (4, 1000))
    )
    scenarios = {
        "drain-100": {OURS: one},
        "drain-2x100": {OURS: two},
        "scaling": {"4": four},
        "scaling-io": {"1": rates(180), "2": rates(320), "4": rates(400)},
        "sustained": {OURS: [{"minute": n, "ran": 6000 * n, "pruned": 3000 * n, **constant} for n in (1, 2)]},
    }
    text = page.render(make_results(scenarios))
    assert "add at least 25% for overhead. This held up to 320 jobs/s" in text
    assert "500 jobs/s in one process, and at most 1,000 jobs/s in several" in text
    assert "30 MiB per worker plus 40 MiB per worker process" in text
    assert "held 12 connections, or 3.0 per process" in text
    assert "ran 100 jobs/s and pruned 50 jobs/s" in text
    assert "about 512 bytes" in text


def test_repeating_a_scenario_replaces_only_its_results(tmp_path: Path) -> None:
    make_results({name: {OURS: rates(1)} for name in ("orm", "async", "steps")}).save(tmp_path / "saved.json")
    results = Results.load(tmp_path / "saved.json")
    results.begin("orm", SETUP | {"Commit": "bbb", "Scale": "0.5"})
    results.begin_run("orm", cases=3)
    results.add("orm", OURS, {"rate": 2})
    results.mark_measured("orm")
    assert [results.values(name, OURS, "rate") for name in ("orm", "steps")] == [[2], [1]]
    text = page.render(results)
    assert "| Commit | aaa; bbb for `orm` |" in text
    assert "different commits or machines" in text
    assert "`orm` was interrupted. Measurements left: 2." in text
    assert "`orm` used 0.5 times" in text


def test_commit_is_stated_once_if_all_scenarios_share_it() -> None:
    text = page.render(make_results({name: {OURS: rates(1)} for name in SCENARIOS if name != "sustained"}))
    assert text.count("aaa") == text.count("2020-01-01") == text.count("Z80") == 1
    assert "different commits" not in text


def test_no_workload_is_drained_by_two_scenarios() -> None:
    drains = [scenario for scenario in SCENARIOS.values() if scenario.measure is drain]
    cases = [replace(case, backlog=0) for scenario in drains for case in scenario.cases.values()]
    assert [case for case in cases if cases.count(case) > 1] == []


def test_published_page_matches_the_saved_results() -> None:
    """If this fails, run ``python -m soak.bench.peers --render``."""
    results, path = Results.load(RESULTS), ROOT / "docs/internals/performance.md"
    assert path.read_text(encoding="utf-8") == page.render(results)
    assert path.with_suffix(".svg").read_text(encoding="utf-8") == chart.render(results)
    text = readme.PATH.read_text(encoding="utf-8")
    assert text == readme.render(results, text)


def test_bars_are_proportional_to_the_medians() -> None:
    svg = chart.render(make_results({"drain-10": {OURS: rates(10, 50, 60), PEER: rates(100)}}))
    widths = [int(bar.attrib["width"]) for bar in ElementTree.fromstring(svg).findall("{*}g/{*}rect")]
    assert widths == [chart.BAR_WIDTH / 2, chart.BAR_WIDTH]


def test_systems_alternate_and_the_sustained_run_is_last() -> None:
    *order, last = schedule(["latency", "sustained"], runs=2)
    assert [cases for _, cases in order] == [[OURS, PEER, PSYCOPG.name], [PEER, PSYCOPG.name, OURS]]
    assert last == ("sustained", [OURS])


def test_jobs_that_were_not_acked_fail_the_measurement() -> None:
    check_acks(1000, 980, slots=10)
    with pytest.raises(MeasurementError, match="only 900"):
        check_acks(1000, 900, slots=10)
