"""A replay in a process of its own: ``python -m django_belay.management.processes.replay JOB FILE``.

For whoever must not run a job's code itself, such as a web server: it may take long, end the process, or
change what its neighbours see.
"""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import tempfile
from collections.abc import Mapping
from typing import Any, Final

from django_belay._interpreter import python
from django_belay.contract.job import JSON
from django_belay.engine.launcher import child_environment, open_standard_files
from django_belay.management.startup import setup_django

TIMEOUT_S: Final = 30.0

#: In the answer, why there was no replay.
REFUSED: Final = "refused"


def replay_apart(job_id: int, *, timeout_s: float = TIMEOUT_S) -> Mapping[str, JSON]:
    """What came of a replay, as :func:`django_belay.engine.replay.as_facts` says it.

    Returns:
        Those facts, or ``refused`` alone with the reason. A process that takes longer is killed with all
        that it started.
    """
    if not hasattr(os, "killpg"):
        return {REFUSED: "replaying from the admin needs a POSIX system; use manage.py belay_replay"}
    open_standard_files()
    with tempfile.TemporaryFile() as answer:
        process = subprocess.Popen(  # noqa: S603 - our own interpreter and module
            [python(), "-P", "-m", __name__, str(job_id), str(answer.fileno())],
            pass_fds=[answer.fileno()],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            start_new_session=True,
            env=child_environment(),
        )
        try:
            status = process.wait(timeout_s)
        except subprocess.TimeoutExpired:
            os.killpg(process.pid, signal.SIGKILL)
            process.wait()
            return {REFUSED: f"it was not done within {timeout_s:g} s"}
        answer.seek(0)
        found = answer.read()
    if not found:
        return {REFUSED: f"its process ended with status {status}"}
    facts: Mapping[str, JSON] = json.loads(found)
    return facts


def main(arguments: list[str]) -> int:
    """Replay one job and write what came of it."""
    setup_django()

    from django_belay import client
    from django_belay.engine.replay import as_facts
    from django_belay.exceptions import BelayError
    from django_belay.management import output

    facts: Mapping[str, Any]
    try:
        facts = as_facts(client.replay(int(arguments[0])))
    except BelayError as error:
        facts = {REFUSED: str(error)}
    with open(int(arguments[1]), "w", encoding="utf-8") as answer:
        answer.write(output.dump(facts))
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
