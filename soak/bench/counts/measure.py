"""Run one workload under Callgrind, and add up the counts of its processes."""

from __future__ import annotations

import subprocess
import time
from collections import Counter
from pathlib import Path
from typing import NamedTuple

from soak.bench.counts.state import State, create_state
from soak.bench.counts.workloads import Workload
from soak.bench.peers import servers
from soak.bench.peers.deployment import Deployment
from soak.bench.peers.drivers import probe
from soak.bench.peers.servers import MeasurementError

CALLGRIND = (
    "valgrind",
    "--tool=callgrind",
    "--quiet",
    "--instr-atstart=no",
    "--collect-systime=yes",
    "--trace-children=yes",
    "--vgdb=no",
    "--callgrind-out-file=callgrind.%p",
)
JOB_NS = 1_000_000
POLL_S = 0.005
#: Before the first job and after a pause of ``STALL_S``, the clock also runs at this share of real time.
DRIFT = 0.01
STALL_S = 10.0
TIMEOUT_S = 1200.0


class Counts(NamedTuple):
    """The counts per job or step."""

    instructions: float
    system_calls: float
    round_trips: float


def build_clock(directory: Path) -> Path:
    library, source = directory / "clock.so", Path(__file__).with_name("clock.c")
    subprocess.run(["cc", "-O2", "-shared", "-fPIC", "-o", library, source, "-ldl"], check=True)
    return library


def measure(workload: Workload, deployment: Deployment, clock: Path) -> Counts:
    directory, per_job = deployment.directory, workload.case.ticks_per_job
    first, ticks = workload.warm_up * per_job, workload.jobs * per_job
    state = create_state(directory / "state", tick_ns=JOB_NS // per_job, first=first, last=first + ticks)
    environment = deployment.environment | {
        "LD_PRELOAD": str(clock),
        probe.COUNT_STATE: str(directory / "state"),
        "PYTHONHASHSEED": "0",
    }
    command = [*CALLGRIND, str(deployment.python), "-m", *workload.command.split()]
    with servers.background(command, directory, environment) as process:
        before = _run_until(state.first, state, process, deployment)
        after = _run_until(state.last, state, process, deployment)
        servers.wait_until(lambda: _has_dumped(state), "the processes to write their counts")
    if "Traceback" in (directory / "log").read_text():
        raise MeasurementError("A process logged an error.")
    totals = sum(map(read_totals, directory.glob("callgrind.*.1")), Counter[str]())
    system_calls = totals["sysCount"] - state.own_calls
    return Counts(totals["Ir"] / ticks, system_calls / ticks, (after - before) / ticks)


def _run_until(tick: int, state: State, process: subprocess.Popen[bytes], deployment: Deployment) -> int:
    """Wait for a tick, and return the number of round trips so far."""
    seen, seen_at = state.ticks, time.monotonic()
    while state.ticks < tick:
        time.sleep(POLL_S)
        if state.ticks > seen:
            seen, seen_at = state.ticks, time.monotonic()
        pause_s = time.monotonic() - seen_at
        if process.poll() is not None or pause_s > TIMEOUT_S:
            raise MeasurementError(f"The workload stopped after {seen} ticks.")
        if not seen or pause_s > STALL_S:
            state.skipped += int(POLL_S * DRIFT * 1e9)
    return sum(proxy.round_trips for proxy in deployment.proxies)


def _has_dumped(state: State) -> bool:
    return bool(0 < state.started == state.dumped)


def read_totals(path: Path) -> Counter[str]:
    """Return the total of each event in one of Callgrind's dumps."""
    with path.open(errors="replace") as file:
        fields = dict(line.split(":", 1) for line in file if line.startswith(("events:", "totals:")))
    return Counter(dict(zip(fields["events"].split(), map(int, fields["totals"].split()), strict=False)))
