"""The options of the interpreter that runs a command reach the processes that run the project's code."""

import subprocess
import sys

import pytest

OPTIONS = ["-b", "-X", "dev", "-X", "int_max_str_digits=5000", "-W", "error:old format", "-W", "ignore:known"]
JOBS = """
import warnings

def describe():
    warnings.warn("known")
    try:
        warnings.warn("old format")
    except UserWarning:
        return note(f"{sys.flags.bytes_warning} {sys.flags.dev_mode} {sys.get_int_max_str_digits()}")
    note("no error")

@job
def plain():
    describe()

@job(isolation="process")
def isolated():
    describe()
"""


@pytest.mark.parametrize("flags", [[], ["--preload"], ["--reload"]], ids=["default", "preload", "reload"])
def test_options_reach_jobs(project, flags):
    project.create(JOBS)
    project.python("plain.enqueue(); isolated.enqueue()")
    command = [sys.executable, *OPTIONS, "manage.py", "belay_worker", "--until-empty", *flags]
    done = subprocess.run(
        command, cwd=project.path, env=project.environment, capture_output=True, text=True, timeout=120
    )
    assert done.returncode == 0, done.stderr
    assert project.notes() == ["1 True 5000"] * 2
    assert "known" not in done.stderr
