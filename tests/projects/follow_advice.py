"""Run the sample programs under faults, then follow the first advice about each job that failed or froze.

This script extends the samples' ``run.py``, and takes the same arguments. Besides that runner's faults, each program
meets an outage that begins at its last remote call and outlasts its attempts.
"""

import importlib
import json
import re
import shlex
from collections import Counter
from contextlib import suppress
from functools import partial
from typing import Any
from unittest import mock

from tests.advice import CODE_CHANGE, manage, read_advice

samples: Any = importlib.import_module("run")
requests: Any = importlib.import_module("requests")
catalog: Any = importlib.import_module("catalog")

UNDOING_STEPS = ("destroy", "release")
STOPPED = ("failed", "paused")


def without_serials(value: object) -> str:
    """Hide the numbers in the mock's IDs, which grow when a write is repeated."""
    return re.sub(r"(?<=[a-z])-\d+", "", str(value))


def count_effects(writes: list[tuple[str, str]]) -> Counter[tuple[str, str]]:
    """Count remote writes, except for resources that were destroyed again."""
    effects: Counter[tuple[str, str]] = Counter()
    for name, data in writes:
        if name == "destroy":
            [resource] = json.loads(data).values()
            effects[without_serials(resource), "{}"] -= 1
        else:
            effects[name, without_serials(data)] += 1
    return effects


def drain_past_mismatches() -> None:
    """Run all jobs as a worker would. ``drain()`` stops at each job that a mismatch freezes, and raises it."""
    from django_belay.exceptions import ReplayDiverged, StepMismatch
    from django_belay.testing import drain

    while True:
        with suppress(StepMismatch, ReplayDiverged):
            drain(with_scheduled=True)
            return


class Bench(samples.Bench):
    def run_drain(self, names):
        """Skip these runs, which have no outside fault."""

    def run_workers(self, names):
        from django_belay.testing import drain

        super().run_workers(names)
        for clean in [run for run in self.runs if run["fault"] == "none"]:
            last = self.api.calls[clean["pk"]]
            pk = self.start(clean["name"], "outage", last)["pk"]
            self.api.faults.update({(pk, last + number): "error" for number in range(200)})
        self.start_worker(1)
        self.until()
        self.kill_worker()
        drain(with_scheduled=True)  # Any cleanup that the sweeper had yet to enqueue.

    def judge(self):
        super().judge()
        self.api.faults.clear()
        clean = {run["name"]: run for run in self.runs if run["fault"] == "none"}
        # These go wrong whenever they resume, even after an automatic retry.
        unsound = {
            run["name"]
            for run in self.runs
            if run["fault"] != "outage" and run["state"] == "succeeded" and not run["is_right"]
        }
        for run in self.runs:
            if run["fault"] == "outage" and run["alarm"]:
                run["verdict"] = samples.LOUD  # It stops a correct program too.
            if run["state"] in STOPPED and not (run["fault"] == "outage" and run["name"] in unsound):
                run["outcome"] = self.follow(run, clean[run["name"]])
            # An outage can also stop an exception handler, or hide a mismatch until the job gets further.
            if run["fault"] == "outage" and run.get("outcome", "").startswith("FAILED AGAIN"):
                run["first_outcome"] = run["outcome"]
                if run["group"] != samples.CORRECT or "may end with that error" in self.explanation:
                    run["outcome"] = self.follow(run, clean[run["name"]])

    def follow(self, run, clean) -> str:
        from django_belay import get_job

        self.explanation = manage("belay_jobs", "show", str(run["job"]))
        is_harmless = run["group"] in (catalog.HARMLESS, catalog.RELEASED)
        read = partial(read_advice, undoing_steps=UNDOING_STEPS, is_harmless=is_harmless)
        told, command = read(run["job"])
        if command[:2] == ["belay_jobs", "show"]:  # Another job must finish first.
            other_id = int(command[2])
            self.execute(other_id, read(other_id)[1])
            told, command = read(run["job"])
        run["advice"] = told + shlex.join(command)
        if not command:
            return "code must change" if re.search(CODE_CHANGE, told) else "NO ADVICE"
        job_id, posts = self.execute(run["job"], command)
        handle = get_job(job_id)
        if handle.state != "succeeded":
            return f"FAILED AGAIN: {handle.job.errors[-1].get('error')}"

        effects, expected = (count_effects(self.api.writes[one["pk"]]) for one in (run, clean))
        if expected - effects:
            return f"MISSING: {expected - effects}"
        state, expected_state = self.describe(run, handle.result()), self.describe(clean, clean["result"])
        if state != expected_state:
            return f"WRONG: {state} instead of {expected_state}"
        repeated = Counter(name for name, _ in (effects - expected).elements())
        listed = re.findall(r"# - step (\S+)", told)
        announced = Counter(name for name, step in posts if step.partition("/")[0] in listed)
        if repeated - announced:
            return f"REPEATED: {repeated - announced}"
        return "told what repeats" if repeated else "finished"

    def execute(self, job_id: int, command: list[str]) -> tuple[int, list[tuple[str, str]]]:
        """Run a command and its jobs. Return the ID of the job or its fork, and each remote write with its step."""
        from django_belay import current_step
        from django_belay.exceptions import BelayError
        from django_belay.testing import simulated_time

        posts, send = [], requests.post

        def post(url, **options):
            with suppress(BelayError):  # Outside a step.
                posts.append((url.rpartition("/")[2], current_step().name))
            return send(url, **options)

        with mock.patch("builtins.input", return_value="yes"):
            forked = re.search(r"as job (\d+)", manage(*command))
        with simulated_time(), mock.patch.object(requests, "post", post):
            for _ in range(3):
                drain_past_mismatches()
                if not self.answer():
                    break
        return int(forked[1]) if forked else job_id, posts

    def describe(self, run, result) -> str:
        _, (orders, tasks, *rows), *account = self.snapshot(run["pk"])
        tasks = [(status, progress) for status, progress, _error in tasks]
        return without_serials([result, orders, tasks, rows, account])


if __name__ == "__main__":
    samples.Bench = Bench
    samples.main()
