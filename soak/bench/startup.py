"""Compare the startup CPU time and the memory of the bridge with those of Celery's worker and beat.

The project is a generated package of Django forms. The benchmark needs Linux and ``redis-server``.
"""

from __future__ import annotations

import argparse
import json
import os
import py_compile
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path

import psutil

from soak.bench.figures import print_header, print_row
from soak.bench.site import ROOT, add_postgres_option, bench_site

APP = "large.app"
CELERY = ["-m", "celery", "-A", APP, "--quiet"]
WORKER = [*CELERY, "worker", "--without-mingle"]
BELAY = ["-m", "django", "belay_worker", "-v0"]
#: The commands of each system.
SYSTEMS = {
    "`celery worker` and `celery beat`": [WORKER, [*CELERY, "beat"]],
    "`celery worker --beat`": [[*WORKER, "--beat"]],
    "`belay_worker --preload`": [[*BELAY, "--preload"]],
    "`belay_worker`": [BELAY],
}
FORMS_PER_MODULE = 40
FORM = """
class Form{0}(forms.Form):
    name = forms.CharField(max_length=100, help_text="The name of item {0}.")
    email = forms.EmailField(required=False)
    amount = forms.DecimalField(min_value=0, max_digits=9, decimal_places=2)
    state = forms.ChoiceField(choices=[(key, key.title()) for key in ("new", "paid", "sent")])

    def clean_name(self):
        if not (name := self.cleaned_data["name"].strip()):
            raise forms.ValidationError("Enter a name for item {0}.", code="blank")
        return name

    def describe(self):
        return ", ".join(f"{{key}}: {{value}}" for key, value in self.cleaned_data.items())
"""
PROJECT = """
import importlib, os, time
from celery import Celery, signals

app = Celery("large", broker=os.environ["BELAY_BENCH_BROKER"])
app.conf.update(task_default_queue="bench", worker_concurrency={concurrency}, imports=["large.catalog"])
app.conf.beat_schedule = {{"daily": {{"task": "large.validate", "schedule": 86400, "args": [0]}}}}

def note(text):
    with open("notes", "a") as file:
        file.write(text + "\\n")

signals.beat_init.connect(lambda **_: note("beat"), weak=False)

@app.task(ignore_result=True)
def validate(number):
    from django.db import connection

    with connection.cursor() as cursor:
        cursor.execute("SELECT 1")
    importlib.import_module(f"large.forms{{number}}").Form0({{"name": "Anna"}}).is_valid()
    note("started")
    while open("notes").read().count("started") < {concurrency}:  # Every slot gets a process.
        time.sleep(0.1)
    note("finished")
"""
ENQUEUE = "import sys, django; django.setup(); import large\nfor n in sys.argv[1:]: large.app.send_task('large.validate', [n])"


def write_project(directory: Path, *, modules: int, concurrency: int) -> None:
    package = directory / "large"
    package.mkdir()
    (package / "__init__.py").write_text(PROJECT.format(concurrency=concurrency))
    (package / "catalog.py").write_text("".join(f"import large.forms{number}\n" for number in range(modules)))
    source = directory / "forms.py"
    source.write_text("from django import forms\n" + "".join(map(FORM.format, range(FORMS_PER_MODULE))))
    compiled = py_compile.compile(str(source), str(directory / "forms.pyc"), doraise=True)
    for number in range(modules):
        shutil.copy(str(compiled), package / f"forms{number}.pyc")


def measure(
    commands: Sequence[Sequence[str]], environment: Mapping[str, str], cwd: Path, is_done: Callable[[], bool]
) -> tuple[float, float]:
    """Run Python commands until ``is_done()``. Return the CPU seconds and the PSS in MB of all their processes."""
    with ExitStack() as stack:
        roots = []
        for command in commands:
            roots.append(subprocess.Popen([sys.executable, *command], env=environment, cwd=cwd))
            stack.enter_context(roots[-1])
            stack.callback(roots[-1].terminate)
        while not is_done():
            assert all(root.poll() is None for root in roots), "A command has exited."
            time.sleep(0.2)
        processes = [psutil.Process(root.pid) for root in roots]
        processes += [child for process in processes for child in process.children(recursive=True)]
        cpu_s = sum(sum(process.cpu_times()[:4]) for process in processes)  # With children that have exited.
        return cpu_s, sum(process.memory_full_info().pss for process in processes) / 1e6


def measure_system(name: str, directory: Path, tasks: Sequence[int]) -> tuple[float, float]:
    notes = directory / "notes"
    notes.write_text("")
    options = {"CELERY": {"APP": APP}} if "belay" in name else {}
    environment = {
        **os.environ,
        "PYTHONPATH": f"{ROOT}{os.pathsep}{directory}",
        "BELAY_BENCH_OPTIONS": json.dumps(options),
    }
    subprocess.run([sys.executable, "-c", ENQUEUE, *map(str, tasks)], env=environment, check=True)

    def is_done() -> bool:
        lines = notes.read_text().split()
        return "beat" in lines and lines.count("finished") >= len(tasks)

    return measure(SYSTEMS[name], environment, directory, is_done)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--modules", type=int, default=600, help="the size of the project")
    parser.add_argument("--concurrency", type=int, default=2)
    parser.add_argument("--tasks", type=int, default=20)
    parser.add_argument("--rounds", type=int, default=3)
    add_postgres_option(parser)
    args = parser.parse_args()
    tasks = [number % args.modules for number in range(max(args.tasks, args.concurrency))]
    with tempfile.TemporaryDirectory() as name, bench_site("belay_bench_startup", {}, force=args.postgres):
        directory = Path(name)
        write_project(directory, modules=args.modules, concurrency=args.concurrency)
        os.environ["BELAY_BENCH_BROKER"] = f"redis+socket://{directory}/redis.sock"
        redis = ["redis-server", "--port", "0", "--unixsocket", f"{directory}/redis.sock", "--save", ""]
        with subprocess.Popen(redis, stdout=subprocess.DEVNULL) as server:
            try:
                rounds = [
                    [measure_system(system, directory, tasks) for system in SYSTEMS]
                    for _ in range(args.rounds)
                ]
            finally:
                server.terminate()
    print_header("Commands", "CPU time, s", "PSS, MB")
    for system, results in zip(SYSTEMS, zip(*rounds, strict=True), strict=True):
        cpu_s, megabytes = map(statistics.median, zip(*results, strict=True))
        print_row(system, f"{cpu_s:.1f}", f"{megabytes:.0f}")


if __name__ == "__main__":
    main()
