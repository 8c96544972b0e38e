"""Test selection, prerequisites and the test runner."""

import os
import shlex
import subprocess
import sys

import pytest

from tests import selection, suites
from tests.affected import AFFECTED_SUITES, affects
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


@pytest.mark.full
def test_missing_vectors_fail_only_if_required(tmp_path):
    variables = {"BELAY_SHARED_FIXTURES": str(tmp_path), "CI": "true"}
    result = run_pytest("tests/contract", "tests/unit/test_conf.py", "-m", "not slow", **variables)
    assert result.returncode == 0, result.stdout
    assert "vectors are missing" in result.stdout
    result = run_pytest("tests/contract", "--require-vectors", **variables)
    assert result.returncode == pytest.ExitCode.USAGE_ERROR
    assert "No test vectors" in result.stdout


def collect(*arguments):
    result = run_pytest("--collect-only", *arguments)
    assert result.returncode == 0, result.stdout
    return [line for line in result.stdout.splitlines() if "::" in line]


@pytest.mark.full
def test_quick_slow_and_process_suites_partition_the_tests():
    paths = ["tests/behaviour/storage/test_events.py", "tests/compat/test_mixed_versions.py"]
    collected = []
    for suite in ("quick", "slow", "processes"):
        collected += collect("-o", f"testpaths={' '.join(paths)}", *shlex.split(suites.SUITES[suite]))
    assert sorted(collected) == sorted(collect(*paths))


def test_listed_conformance_and_mutation_tests_run_without_full():
    assert len(selection.DEFAULT_PROCESS_TESTS) <= selection.MAX_DEFAULT_PROCESS_TESTS
    # These modules cannot be collected without the vectors, and no rule marks them.
    required = {test for test in selection.list_required_tests() if not test.startswith("tests/contract/")}
    collected = collect("--no-full", *sorted({test.partition("::")[0] for test in required}))
    assert required - {*collected, *(test.partition("[")[0] for test in collected)} == set()


@pytest.mark.full
def test_slow_test_keeps_only_its_first_and_last_case_without_full():
    thinned = "tests/admin/test_changelist.py::test_filters_and_search"
    marked = "tests/admin/test_actions.py::test_action_requires_its_permission"
    quick = "tests/unit/journal/test_system_calls.py"
    first, *middle, last = collect(thinned)
    assert middle
    assert set(collect("--no-full", thinned, marked, quick)) == {first, last, *collect(marked, quick)}


@pytest.mark.full
def test_order_can_be_reversed_or_shuffled():
    path = "tests/projects/test_stopping.py"
    usual, shuffled = collect(path), collect(path, "--shuffle=7")
    assert collect(path, "--reverse") == usual[::-1]
    assert collect(path, "--shuffle=7") == shuffled != usual
    assert sorted(shuffled) == sorted(usual)


def test_affected_runs_follow_committed_uncommitted_and_new_files(tmp_path, monkeypatch):
    def git(*arguments):
        subprocess.run(
            ["git", "-c", "user.name=Test", "-c", "user.email=test@example.com", *arguments], check=True
        )

    def change(path):
        (tmp_path / path).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / path).touch()
        return list(suites.list_runs(*suites.parse(["--affected", "base"])))

    monkeypatch.chdir(tmp_path)
    git("init")
    git("commit", "--allow-empty", "--message=Start")
    git("branch", "base")
    assert change("CHANGELOG.md") == []
    assert change("django_belay/contrib/celery/beat.py") == ["processes", "celery"]
    git("add", ".")
    git("commit", "--message=Change")
    assert change("django_belay/static/admin.css") == ["processes", "celery", "browser"]
    git("add", ".")
    module = "tests/projects/test_new.py"
    assert change(module) == ["processes", "celery", "browser", module, f"{module}, reversed"]
    assert set(suites.SUITES) - set(change("django_belay/unknown.py")) == {"quick"}


@pytest.mark.parametrize(
    ("path", "suite"),
    [
        ("docs/patterns/saga.md", "projects"),
        ("docs/patterns/progress-bar.md", "browser"),
        ("django_belay/explanation/headlines.py", "projects"),  # The advice on the sample programs.
        # The jobs of every release must resume.
        ("django_belay/contrib/celery/bridge.py", "processes"),
        ("django_belay/db/outbox/__init__.py", "processes"),
        ("django_belay/engine/durable/durable_run.py", "processes"),
        ("django_belay/records/reserved.py", "processes"),
        ("django_belay/storage/journal/rpc/client.py", "processes"),
        ("django_belay/storage/postgres/store.py", "processes"),
    ],
)
def test_change_selects_the_suite_that_covers_it(path, suite):
    assert affects(path, suite)


def test_rules_name_existing_files_and_suites():
    for pattern, names in AFFECTED_SUITES.items():
        assert list(ROOT.glob(pattern)), pattern
        assert set(names.split()) <= set(suites.SUITES)
    on_both = (*selection.ON_BOTH_BACKENDS, *selection.ENGINE_ON_BOTH_BACKENDS)
    for start in (*selection.SLOW_PATHS, *on_both, *selection.PROCESS_PATHS):
        assert list(ROOT.glob(start.partition("::")[0] + "*")), start


@pytest.mark.parametrize(("codes", "expected"), [([0, 0], 0), ([1, 0], 1), ([0, 5], 0), ([5, 5], 1)])
def test_runner_fails_if_a_suite_fails_or_no_test_runs(monkeypatch, codes, expected):
    results = iter(codes)
    monkeypatch.setattr(suites, "command", lambda *_: [sys.executable, "-c", f"exit({next(results)})"])
    assert suites.main(["--suite=quick", "--suite=slow"]) == expected
    assert list(results) == []
