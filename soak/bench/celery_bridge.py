"""Run the same one-query Celery task on Celery with Redis, and on the bridge with each kind of isolation."""

from __future__ import annotations

import argparse
import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

from soak.bench.site import ROOT, add_postgres_option, bench_site

APP = "soak.bench.celery_app.app"
ENQUEUE = (
    "import sys, django; django.setup(); from soak.bench.celery_app import query\n"
    "for _ in range(int(sys.argv[1])): query.delay(sys.argv[2])"
)
CELERY = ["-m", "celery", "-A", APP, "--quiet", "worker", "--without-mingle"]
BELAY = ["-m", "django", "belay_worker", "-v0"]
#: The value of ``BELAY`` and the worker's command for each system.
SYSTEMS: dict[str, tuple[dict[str, Any], list[str]]] = {
    "Celery, prefork": ({}, CELERY),
    "Bridge, processes": ({"CELERY": {"APP": APP}}, BELAY),
    "Bridge, threads": ({"CELERY": {"APP": APP, "ISOLATION": "thread"}}, BELAY),
}


def measure(options: dict[str, Any], command: list[str], count: int, times: Path) -> float:
    """Enqueue tasks, start a worker and return the tasks per second from the first to the last."""
    times.write_text("")
    environment = {**os.environ, "PYTHONPATH": str(ROOT), "BELAY_BENCH_OPTIONS": json.dumps(options)}
    subprocess.run([sys.executable, "-c", ENQUEUE, str(count), times], env=environment, check=True)
    with subprocess.Popen([sys.executable, *command], env=environment) as worker:
        while len(lines := times.read_text().split()) < count:
            assert worker.poll() is None, "The worker has exited."
            time.sleep(0.2)
        worker.terminate()
    return (count - 1) / (max(map(float, lines)) - min(map(float, lines)))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--tasks", type=int, default=1_000)
    parser.add_argument("--rounds", type=int, default=3)
    add_postgres_option(parser)
    args = parser.parse_args()
    with (
        tempfile.TemporaryDirectory() as directory,
        bench_site("belay_bench_celery", {}, force=args.postgres),
    ):
        socket = Path(directory, "redis.sock")
        os.environ["BELAY_BENCH_BROKER"] = f"redis+socket://{socket}"
        redis = ["redis-server", "--port", "0", "--unixsocket", str(socket), "--save", ""]
        with subprocess.Popen(redis, stdout=subprocess.DEVNULL) as server:
            try:
                rounds = [
                    [measure(*system, args.tasks, Path(directory, "times")) for system in SYSTEMS.values()]
                    for _ in range(args.rounds)
                ]
            finally:
                server.terminate()
    rates = list(map(statistics.median, zip(*rounds, strict=True)))
    for name, rate in zip(SYSTEMS, rates, strict=True):
        print(f"{name}: {rate:.0f} tasks/s, ratio {rate / rates[0]:.2f} (load {os.getloadavg()[0]:.1f})")


if __name__ == "__main__":
    main()
