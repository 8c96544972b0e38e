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
from soak.bench.peers.scenarios import SCENARIOS, schedule
from soak.bench.peers.servers import MeasurementError
from soak.bench.peers.systems import ASYNCPG, BELAY, BRIDGE, CELERY, DBOS, TWO_PROCESSES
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


def test_workloads_are_shown_at_both_distances() -> None:
    cases = {OURS: rates(400, 900, 500), OURS + DISTANT: rates(70), PEER + DISTANT: rates(60)}
    text = page.render(make_results({"global": cases, "calls": {OURS: [{"call_ms": 12.5}]}}))
    assert f"| Global limit (jobs/s) | {OURS} | 500 (400–900) | 70 |" in text
    assert f"|  | {PEER} | – | 60 |" in text
    assert f"| Sequential calls (ms) | {OURS} | 12.5 | – |" in text


def test_every_case_of_the_bridge_is_shown_in_its_place() -> None:
    cases = {
        label: [{"rate" if case.backlog else "send_ms": 10 * case.processes + case.is_distant}]
        for label, case in SCENARIOS["bridge"].cases.items()
    }
    text = page.render(make_results({"bridge": cases}))
    for title, cells in (("2 (tasks/s)", "20 | 21"), ("10 (tasks/s)", "100 | 101"), ("(ms)", "10 | 11")):
        assert f"{title} | {BRIDGE.name} | {cells} |\n|  | {CELERY.name} | {cells} |" in text
    assert f"`enqueue()` (ms) | {OURS} | 10 | 11 |" in text


def test_every_case_of_the_typical_job_is_shown_in_its_place() -> None:
    cases = {label: rates(number) for number, label in enumerate(SCENARIOS["typical"].cases, 1)}
    text = page.render(make_results({"typical": cases}))
    rows = (
        "django_belay | 1 | 2",
        "django_belay (2 processes) | 3 | 4",
        "django_belay (Celery bridge) | 5 | 7",
        "Celery (Redis) | 6 | 8",
    )
    assert [row for row in rows if f"| {row} |" not in text] == []


def test_job_that_skips_calls_fails_the_measurement() -> None:
    with pytest.raises(RuntimeError, match="wrong result"):
        probe.time_calls(lambda count: 1, 3)


def test_readme_gives_both_ratios_and_the_fewest_successful_runs() -> None:
    def cases(peer: str, suffix: str = "") -> dict[str, Any]:
        figures = {OURS: (600, 604, 900), peer: (1100, 1200, 1300)}
        return {
            name + distance + suffix: rates(*(rate - slowdown for rate in values))
            for name, values in figures.items()
            for distance, slowdown in (("", 0), (DISTANT, 100 if name == OURS else 1000))
        }

    typical = cases(CELERY.name, PERSISTENT)
    typical |= {TWO_PROCESSES.name + distance + PERSISTENT: rates(900, 900) for distance in ("", DISTANT)}
    typical[CELERY.name + PERSISTENT][1] = {"error": "Crashed."}
    bridge = {
        label: rates(*[100 if case.system is CELERY else 7 * case.processes + 50 * case.is_distant] * 3)
        for label, case in SCENARIOS["bridge"].cases.items()
    }
    scenarios = {"drain-10": cases(PEER), "steps": cases(DBOS.name), "bridge": bridge}
    original = readme.PATH.read_text("utf-8")
    text = " ".join(readme.render(make_results(scenarios | {"typical": typical}), original).split())
    for peer in (CELERY.name, PEER, DBOS.name):
        assert f"| 600 | {peer} | 0.50 | 2.52 |" in text
    assert f"| Short Celery tasks, 10 at a time | 70 | {CELERY.name} | 0.70 | 1.20 |" in text
    assert f"| The same with `--processes 2` | 900 | {CELERY.name} | 0.75 | 4.50 |" in text
    assert "These are medians of at least 2 runs." in text
    assert "Ratio, local" not in readme.render(make_results(scenarios), original)


def test_sizing_guide_is_computed() -> None:
    constant = {"rate": 100, "rows": 2**14, "table_mib": 8}
    by_processes = {
        str(count): [{"rate": rate, "total_pss": 30 + 40 * count, "connections": 3 * count}]
        for count, rate in ((1, 180), (2, 320), (4, 400))
    }
    scenarios = {
        "drain-100": {OURS: rates(500)},
        "drain-2x100": {OURS: rates(950)},
        "scaling-io": by_processes,
        "sustained": {OURS: [{"minute": n, "ran": 6000 * n, "pruned": 3000 * n, **constant} for n in (1, 2)]},
    }
    text = page.render(make_results(scenarios))
    assert "add at least 25% for overhead. This held up to 320 jobs/s" in text
    assert "500 jobs/s in one process, and at 950 jobs/s in two" in text
    assert "30 MiB per worker plus 40 MiB per worker process" in text
    assert "held 12 connections, or 3.0 per process" in text
    assert "ran 100 jobs/s and pruned 50 jobs/s" in text
    assert "about 512 bytes" in text


def test_repeating_a_scenario_replaces_only_its_results(tmp_path: Path) -> None:
    make_results({name: {OURS: rates(1)} for name in ("orm", "global", "steps")}).save(
        tmp_path / "saved.json"
    )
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
    assert [cases for _, cases in order] == [[OURS, PEER], [PEER, OURS]]
    assert last == ("sustained", [OURS])


def test_jobs_that_were_not_acked_fail_the_measurement() -> None:
    check_acks(1000, 980, slots=10)
    with pytest.raises(MeasurementError, match="only 900"):
        check_acks(1000, 900, slots=10)
