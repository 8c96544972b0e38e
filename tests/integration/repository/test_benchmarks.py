"""Each benchmark runs to its end at a tiny size. Its figures, and its verdict on them, are ignored."""

import os
import shutil
import subprocess
import sys

import pytest

from tests.prerequisites import ROOT, missing_tool

pytestmark = [
    pytest.mark.skipif(sys.platform != "linux", reason="The benchmarks read /proc."),
    pytest.mark.release,
]

SCRIPT = """
from unittest import mock
import {module} as benchmark

for name, value in {constants!r}.items():
    mock.patch.object(benchmark, name, value).start()
benchmark.main()
"""


@pytest.fixture
def run(postgres_server):
    def run(command, **constants):
        """Run a module with smaller values for some of its constants, and return its output."""
        module, *arguments = command.split()
        result = subprocess.run(
            [sys.executable, "-c", SCRIPT.format(module=module, constants=constants), *arguments],
            cwd=ROOT,
            env={**os.environ, "BELAY_TEST_DATABASE_URL": postgres_server.dsn},
            capture_output=True,
            text=True,
            timeout=280,
            check=False,
        )
        assert result.returncode == 0, result.stdout + result.stderr
        return result.stdout

    return run


@pytest.fixture
def redis_server(request):
    if not shutil.which("redis-server"):
        missing_tool(request.config, "redis-server is not installed.")


@pytest.mark.usefixtures("redis_server")
def test_startup(run):
    assert "| `belay_worker` | " in run("soak.bench.startup --modules 2 --tasks 2 --rounds 1")


def test_cpu(run):
    assert "| 2 ms away | " in run("soak.bench.cpu --jobs 1000 --rounds 1")


def test_snapshot(run):
    command = "soak.bench.snapshot fair debounced children step-limit --jobs 50 --backlog 2 --singles 1"
    assert "| `step-limit` | " in run(command)


@pytest.mark.parametrize(
    ("storage", "last_line"), [("postgres", "mean of 2 sweeps"), ("journal", "start of a new job")]
)
def test_waiting(run, storage, last_line):
    command = f"soak.bench.waiting --jobs 50 --seconds 0.1 --storage {storage}"
    assert last_line in run(command, WARM_UP_S=0, REPEATS=1, MIN_SWEEPS=2)


@pytest.mark.parametrize("storage", ["postgres", "journal"])
def test_long_jobs(run, storage):
    assert "@step, 2 and 20 steps" in run(f"soak.bench.long_jobs --steps 2 --rounds 1 --storage {storage}")


@pytest.mark.parametrize("storage", ["postgres", "journal"])
def test_step_limit(run, storage):
    assert " | 100 | " in run(f"soak.bench.step_limit --jobs 100 --tenants 5 --skip 1 --storage {storage}")


def test_admin(run):
    output = run("soak.bench.admin --rows 9000", REPEATS=1, LONG_HISTORY=20, ROLLUP_KINDS=1)
    assert "20 distinct steps, expanded" in output


@pytest.mark.parametrize("storage", ["postgres", "journal"])
def test_workflow_list(run, storage):
    assert "10 batches, all unfinished" in run(f"soak.bench.workflow_list --rows 200 --storage {storage}")


def test_large_journal(run):
    assert "100 finished jobs, compacted" in run("soak.bench.large_journal --jobs 100 --compact", ROUNDS=1)


def test_restarts(run):
    output = run("soak.bench.restarts --jobs 100 --ownership dedicated", BASELINE_S=2, RECOVERY_S=0)
    assert "Lost calls: 0" in output


def test_load(run):
    command = "soak.load --minutes 0 --processes 1 --queues 2 --backlog 5000 --awaiting 10"
    assert "Too few samples" in run(command, INTERVAL_S=0)
