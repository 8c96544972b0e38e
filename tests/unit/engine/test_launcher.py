"""Worker processes start regardless of the supervisor's standard streams and working directory."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from tests.prerequisites import ROOT

CHILD = """
import os, socket, sys
from django_belay.engine.processes.ipc import Channel
os.fstat(0), os.fstat(1), os.fstat(2)
Channel(socket.socket(fileno=int(sys.argv[1]))).send({"t": "ready"})
"""
SUPERVISOR = f"""
import sys
from django_belay.engine.processes.launcher import spawn
process, channel = spawn(["-c", {CHILD!r}])
sys.exit(3 if channel.receive() == [{{"t": "ready"}}] and process.wait() == 0 else 1)
"""


@pytest.mark.first_case
@pytest.mark.merge
@pytest.mark.parametrize("closed", ["", "<&-", "<&- >&-", "<&- >&- 2>&-", "2>&-"])
def test_channel_works_with_closed_standard_streams(closed: str) -> None:
    result = subprocess.run(
        ["/bin/sh", "-c", f'exec "$0" -c "$1" {closed}', sys.executable, SUPERVISOR],
        cwd=ROOT,
        timeout=60,
        check=False,
    )
    assert result.returncode == 3


def test_the_working_directory_shadows_no_module(tmp_path: Path) -> None:
    """``python /srv/site/manage.py`` puts the script's directory on the path, not the working directory."""
    for name in ("secrets", "queue", "django_belay"):
        (tmp_path / f"{name}.py").write_text("raise ImportError('shadowed')")
    script = tmp_path / "elsewhere" / "manage.py"
    script.parent.mkdir()
    child = f"import secrets, queue{CHILD}"
    script.write_text(
        f"import sys; sys.path.append({str(ROOT)!r})\n{SUPERVISOR.replace(repr(CHILD), repr(child))}"
    )
    result = subprocess.run([sys.executable, str(script)], cwd=tmp_path, timeout=60, check=False)
    assert result.returncode == 3
