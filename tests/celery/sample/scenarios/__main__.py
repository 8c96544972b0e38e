"""Run the named scenarios and print their observations as JSON: ``python -m scenarios NAME...``."""

import gc
import json
import sys
import traceback
from concurrent.futures import ThreadPoolExecutor
from importlib import import_module

import django
from django.db import connections
from proj.celery import app

THREADS = 16


def observe(function):
    try:
        return {"observed": json.loads(json.dumps(function()))}
    except Exception:
        return {"error": traceback.format_exc()}
    finally:
        connections.close_all()


def main(names):
    django.setup()
    for module in ("calls", "tasks", "results", "canvas", "schedules"):
        import_module(f"scenarios.{module}")
    app.finalize()
    app.set_default()
    # AsyncResult.__del__() uses the Redis connection of the thread that created it, which is not thread-safe.
    gc.disable()

    scenarios = import_module("scenarios.tools").SCENARIOS
    selected = {name: function for name, function in scenarios.items() if name in names}
    report = {name: observe(function) for name, function in selected.items() if function.alone}
    # Scenarios that wait for timers start first, so that the others run in the meantime.
    rest = sorted(selected.keys() - report.keys(), key=lambda name: (not selected[name].slow, name))
    with ThreadPoolExecutor(THREADS) as pool:
        report.update(zip(rest, pool.map(observe, map(selected.get, rest)), strict=True))
    print(json.dumps({"defined": sorted(scenarios), "scenarios": report}))


if __name__ == "__main__":
    main(sys.argv[1:])
