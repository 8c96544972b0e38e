"""Following the first advice finishes each sample program, or says beforehand what repeats or must change."""

import json
import os
import subprocess
import sys
from collections import Counter
from importlib.util import find_spec

import pytest

from tests.prerequisites import PROGRAMS, ROOT, missing_tool

OUTCOMES = ("finished", "told what repeats", "code must change")


def test_first_advice_is_true(postgres_server, tmp_path, pytestconfig):
    if not (PROGRAMS / "run.py").exists():
        pytest.skip("The sample programs are missing. Set BELAY_SHARED_PROGRAMS.")
    for package in (PROGRAMS / "requirements.txt").read_text().split():
        if not find_spec(package):
            missing_tool(pytestconfig, f"The sample programs need {package}.")
    path = os.pathsep.join(filter(None, [str(ROOT), str(PROGRAMS), os.environ.get("PYTHONPATH")]))
    env = {
        **os.environ,
        "DATABASE_URL": postgres_server.url,
        "PYTHONPATH": path,
        "PYTHONDONTWRITEBYTECODE": "1",
    }
    env["PYTHONHASHSEED"] = "0"  # One program iterates over a set.
    command = [sys.executable, "-m", "tests.projects.follow_advice", "--json", "runs.json"]
    done = subprocess.run(command, cwd=tmp_path, env=env, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr[-5000:]

    runs = [run for run in json.loads((tmp_path / "runs.json").read_text()) if "outcome" in run]
    assert [run for run in runs if run["outcome"] not in OUTCOMES] == []
    assert [run for run in runs if (run["group"], run["outcome"]) == ("correct", "code must change")] == []
    counts = Counter(run["outcome"] for run in runs)
    assert counts["finished"] > counts["code must change"], counts
