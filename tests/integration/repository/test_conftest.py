"""Test selection, prerequisites and the test runner."""

import os
import subprocess
import sys

import pytest

from tests import suites
from tests.conformance import read_conformance
from tests.prerequisites import ROOT


def run_pytest(*arguments, **variables):
    environment = {key: value for key, value in os.environ.items() if not key.endswith("DATABASE_URL")}
    return subprocess.run(
        [sys.executable, "-m", "pytest", "-p", "no:cacheprovider", "-q", *arguments],
        cwd=ROOT,
        env=environment | variables,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        check=False,
        timeout=120,
    )


@pytest.mark.release
def test_missing_server_stops_the_run_at_the_first_database_test():
    result = run_pytest("--postgres=url", "tests/integration/api/test_enqueue.py")
    assert result.returncode == 3
    assert "Neither BELAY_TEST_DATABASE_URL nor DATABASE_URL is set" in result.stdout
    assert run_pytest("--postgres=url", "tests/unit/test_conf.py").returncode == 0


@pytest.mark.release
def test_missing_vectors_fail_only_if_required(tmp_path):
    variables = {"BELAY_SHARED_FIXTURES": str(tmp_path), "CI": "true"}
    result = run_pytest("tests/contract", "tests/unit/test_conf.py", "--tier=quick", **variables)
    assert result.returncode == 0, result.stdout
    assert "vectors are missing" in result.stdout
    result = run_pytest("tests/contract", "--require-vectors", **variables)
    assert result.returncode == pytest.ExitCode.USAGE_ERROR
    assert "No test vectors" in result.stdout


def collect(*arguments):
    result = run_pytest("--collect-only", *arguments)
    assert result.returncode == 0, result.stdout
    return [line for line in result.stdout.splitlines() if "::" in line]


SAMPLE = """
import pytest

def test_unmarked(): ...

@pytest.mark.quick
@pytest.mark.parametrize("case", ["first", pytest.param("costly", marks=pytest.mark.release), "middle", "last"])
def test_quick(case): ...

@pytest.mark.journal
def test_journal(): ...

@pytest.mark.quick
@pytest.mark.postgres
def test_postgres(): ...
"""
QUICK = {"quick[first]", "quick[middle]", "quick[last]"}


@pytest.mark.release
@pytest.mark.parametrize(
    ("options", "expected"),
    [
        (["--tier=quick"], {*QUICK, "postgres"}),
        (["--tier=merge"], {*QUICK, "postgres", "unmarked"}),
        ([], {*QUICK, "postgres", "unmarked", "quick[costly]"}),
        (["--tier=merge", "--belay-storage=journal"], {*QUICK, "journal"}),
        (["--belay-storage=journal"], {*QUICK, "journal", "unmarked", "quick[costly]"}),
    ],
)
def test_pytest_selects_tests_by_tier_and_backend(tmp_path, options, expected):
    (tmp_path / "test_sample.py").write_text(SAMPLE)
    collected = collect("-c", "pyproject.toml", "-p", "tests.conftest", str(tmp_path), *options)
    assert {test.partition("::test_")[2] for test in collected} == expected


@pytest.mark.release
def test_conformance_tests_run_for_a_merge():
    named = {test for entry in read_conformance() for test in entry["tests"]}
    # These modules are quick, and cannot be collected without the vectors.
    named = {test for test in named if not test.startswith("tests/contract/")}
    collected = collect("--tier=merge", *sorted({test.partition("::")[0] for test in named}))
    assert named - {test.partition("[")[0] for test in collected} == set()


@pytest.mark.release
def test_order_can_be_reversed_or_shuffled():
    path = "tests/projects/test_stopping.py"
    usual, shuffled = collect(path), collect(path, "--shuffle=7")
    assert collect(path, "--reverse") == usual[::-1]
    assert collect(path, "--shuffle=7") == shuffled != usual
    assert sorted(shuffled) == sorted(usual)


@pytest.mark.parametrize(("codes", "expected"), [([0, 0], 0), ([1, 0], 1), ([0, 5], 0), ([5, 5], 1)])
def test_runner_fails_if_a_suite_fails_or_no_test_runs(monkeypatch, codes, expected):
    results = iter(codes)
    monkeypatch.setattr(suites, "command", lambda *_: [sys.executable, "-c", f"exit({next(results)})"])
    assert suites.main(["--suite=core", "--suite=journal"]) == expected
    assert list(results) == []
