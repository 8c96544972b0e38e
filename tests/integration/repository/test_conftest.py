"""Test selection, prerequisites and the test runner."""

import os
import subprocess
import sys

import pytest

from tests import suites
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


@pytest.mark.full
def test_missing_server_stops_the_run_at_the_first_database_test():
    result = run_pytest("--postgres=url", "tests/integration/api/test_enqueue.py")
    assert result.returncode == 3
    assert "Neither BELAY_TEST_DATABASE_URL nor DATABASE_URL is set" in result.stdout
    assert run_pytest("--postgres=url", "tests/unit/test_conf.py").returncode == 0


def test_missing_vectors_fail_only_if_required(tmp_path):
    variables = {"BELAY_SHARED_FIXTURES": str(tmp_path), "CI": "true"}
    result = run_pytest("tests/contract", "tests/unit/test_conf.py", "-m", "not slow", **variables)
    assert result.returncode == 0, result.stdout
    assert "vectors are missing" in result.stdout
    result = run_pytest("tests/contract", "--require-vectors", **variables)
    assert result.returncode == pytest.ExitCode.USAGE_ERROR
    assert "No test vectors" in result.stdout


def test_quick_and_slow_suites_partition_the_tests():
    path = "tests/behaviour/storage/test_events.py"

    def collect(*arguments):
        output = run_pytest("--collect-only", "-o", f"testpaths={path}", *arguments).stdout
        return [line for line in output.splitlines() if "::" in line]

    quick, slow = collect(), collect("-m", "slow")
    assert quick
    assert slow
    assert sorted(quick + slow) == sorted(collect(path))


@pytest.mark.parametrize(("codes", "expected"), [([0, 0], 0), ([1, 0], 1), ([0, 5], 0), ([5, 5], 1)])
def test_runner_fails_if_a_suite_fails_or_no_test_runs(monkeypatch, codes, expected):
    results = iter(codes)
    monkeypatch.setattr(suites, "command", lambda *_: [sys.executable, "-c", f"exit({next(results)})"])
    assert suites.main(["--suite=quick", "--suite=slow"]) == expected
    assert list(results) == []
