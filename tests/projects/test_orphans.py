"""Long-running commands reap the orphans that they adopt as process 1 of a container, or as a subreaper."""

import sys

import psutil
import pytest

from tests.projects.project import MANAGE

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="Only Linux has subreapers.")

# Unlike a PID namespace, a subreaper needs no privileges.
SUBREAPER = """\
import ctypes, multiprocessing, os, subprocess, threading, time
ctypes.CDLL(None).prctl(36, 1, 0, 0, 0)

def wait_until(condition):
    while not condition():
        time.sleep(0.02)

def leave_orphan():
    pid = int(subprocess.check_output("sleep 0.1 >/dev/null & echo $!", shell=True))
    wait_until(lambda: not os.path.exists(f"/proc/{pid}"))

def start_programs(early):
    wait_until(lambda: os.path.exists("started"))
    late = subprocess.Popen("exit 4", shell=True)
    forked = multiprocessing.get_context("spawn").Process(target=os._exit, args=(5,))
    forked.start()
    for process in early, late, forked:
        os.waitid(os.P_PID, process.pid, os.WEXITED | os.WNOWAIT)
    leave_orphan()
    forked.join()
    with open("notes", "a") as file:
        print(early.wait(), late.wait(), forked.exitcode, file=file)

if __name__ == "__main__":
    early = subprocess.Popen("exit 3", shell=True)
    threading.Thread(target=start_programs, args=(early,), daemon=True).start()
"""


def start(project, *arguments):
    """Start a command as a subreaper. ``start_worker()`` passes "belay_worker", which this replaces."""
    project.write("manage.py", f"import sys\nsys.argv[1:] = {list(arguments)}\n{SUBREAPER}{MANAGE}")
    return project.start_worker()


def test_worker_reaps_orphans_and_keeps_exit_statuses(project):
    project.create("""
        def leave_orphan():
            note(int(subprocess.check_output("sleep 0.1 >/dev/null & echo $!", shell=True)))

        @job
        def plain(): leave_orphan()

        @job(isolation="process")
        def isolated(): leave_orphan()

        @job
        def crash():
            wait_for("crash")
            os._exit(7)
    """)
    project.python("plain.enqueue(); isolated.enqueue(); crash.enqueue()")
    worker = start(project, "belay_worker", "--reload")
    project.until(lambda: len(project.notes()) == 2)
    project.until(lambda: not any(psutil.pid_exists(int(pid)) for pid in project.notes()))
    project.write("started")
    assert project.until(lambda: project.notes()[2:]) == ["3 4 5"]
    project.write("crash")
    project.until(lambda: "stopped unexpectedly" in project.log())
    assert "exited with code 7" in project.log()
    worker.terminate()
    assert worker.wait(60) == 0


@pytest.mark.parametrize(
    ("storage", "command", "is_started"),
    [
        ("postgres", "belay_sweeper --loop", "swept"),
        ("journal", "belay_journal serve", "is serving"),
    ],
)
def test_other_commands_reap_orphans(project, storage, command, is_started):
    project.create(
        """
        from django_belay.engine.supervisor.sweeper import Sweeper
        Sweeper.maintain = lambda self: print("swept", flush=True)
        """,
        migrate=False,
    )
    process = start(project, *command.split())
    project.until(lambda: is_started in project.log())
    project.write("started")
    assert project.until(project.notes) == ["3 4 5"]
    process.terminate()
    assert process.wait(60) == 0
