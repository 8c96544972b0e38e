"""Replays a job in a subprocess, which runs this module with the arguments ``JOB_ID RESULT_FD``.

The admin uses this because job code could block, terminate or change the state of the web server's process.
"""

import json
import subprocess
import sys
import tempfile
from collections.abc import Mapping
from functools import partial
from typing import Any, Final

from django_belay._platform import processes
from django_belay.contract.job import JSON
from django_belay.engine.processes.launcher import child_environment, open_standard_files
from django_belay.management import startup
from django_belay.utils.interpreter import find_python, list_python_options

TIMEOUT_S: Final = 30.0

#: The key of the report that holds the reason if the job could not be replayed.
REFUSED: Final = "refused"


def replay_in_subprocess(job_id: int, *, timeout_s: float = TIMEOUT_S) -> Mapping[str, JSON]:
    """Replay a job in a subprocess and return the JSON report, or ``{"refused": reason}`` on failure.

    After ``timeout_s``, the subprocess and its process group are killed.
    """
    open_standard_files()
    with tempfile.TemporaryFile() as report_file:
        shared = processes.share_file(report_file.fileno())
        process = processes.start_detached(
            [find_python(), *list_python_options(), "-m", __name__, str(job_id), str(shared)],
            pass_fds=[shared],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            env=child_environment(),
        )
        try:
            status = process.wait(timeout_s)
        except subprocess.TimeoutExpired:
            processes.kill_detached(process)
            process.wait()
            return {REFUSED: f"the replay timed out after {timeout_s:g} s"}
        report_file.seek(0)
        data = report_file.read()
    if not data:
        return {REFUSED: f"the replay process exited with status {status}"}
    report: Mapping[str, JSON] = json.loads(data)
    return report


def main(arguments: list[str]) -> int:
    """Replay the job and write the JSON report to the given file descriptor."""
    from django_belay import client
    from django_belay.engine.execution.replay import replay_to_json
    from django_belay.exceptions import BelayError
    from django_belay.management import output

    report: Mapping[str, Any]
    try:
        report = replay_to_json(client.replay(int(arguments[0])))
    except BelayError as error:
        report = {REFUSED: str(error)}
    with open(processes.open_shared_file(int(arguments[1])), "w", encoding="utf-8") as report_file:
        report_file.write(output.dump(report))
    return 0


if __name__ == "__main__":
    startup.run(partial(main, sys.argv[1:]))
