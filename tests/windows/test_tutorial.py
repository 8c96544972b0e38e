"""The tutorials, typed into cmd.exe."""

import os
import re
import subprocess
import sys
import sysconfig
from urllib.request import ProxyHandler, build_opener

import pytest

from tests.integration.repository.tutorial import Tutorial, check_tutorials

from .project import ROOT, only_sqlite


class WindowsTutorial(Tutorial):
    def __init__(self, project):
        super().__init__(project.path, project.environment)
        self.project = project

    def _run_code(self, code):
        return self.project.manage("shell", "--command", code)

    def _run(self, line):
        if line.startswith("pip install"):
            return ""  # The wheel is installed.
        if line == "python manage.py belay_runserver":
            return self._serve()
        line = re.sub("12345", lambda _: self.job_id, line)
        command = self.project.start_program(f'cmd /d /s /c "{line}"')
        assert command.wait() == 0, f"{line}\n{command.output()}"
        return command.output()

    def _serve(self):
        server = self.project.start("belay_runserver", "0")
        server.expect("is ready")
        server.expect("Quit the server")
        [url] = re.findall(r"server at (\S+)", server.output())
        with build_opener(ProxyHandler({})).open(f"{url}static/django_belay/admin.css") as response:
            assert response.status == 200
        server.ctrl_c()
        assert server.wait() == 0, server.output()
        assert "Traceback" not in server.output()
        return server.output()


@pytest.fixture(autouse=True)
def _activate(project):
    project.environment["PATH"] = f"{sysconfig.get_path('scripts')};{os.environ['PATH']}"


@only_sqlite
def test_tutorials_run_as_written(project):
    check_tutorials(WindowsTutorial(project))


@only_sqlite
@pytest.mark.skipif("BELAY_LINUX_PYTHON" in os.environ, reason="Wine has no PowerShell.")
def test_advice_for_powershell_keeps_the_quotes(project):
    page = (ROOT / "docs/tutorial/first-job.md").read_text(encoding="utf-8")
    line = re.search(r"^python .* --input .*$", page, re.M)[0]
    project.write("manage.py", "import sys; print(sys.argv[-1])")
    project.write("enqueue.ps1", line.replace("--input", "--% --input"))
    command = project.start_program("powershell -NoProfile -ExecutionPolicy RemoteSigned -File enqueue.ps1")
    assert (command.wait(), command.output()) == (0, '{"recording": "interview.wav"}\n')


@only_sqlite
@pytest.mark.parametrize("module", ["example_project", "example_project.bootstrap", "tests"])
def test_commands_of_the_clone_refer_to_the_tutorial(module):
    result = subprocess.run(
        [sys.executable, "-m", module], cwd=ROOT, capture_output=True, text=True, check=False
    )
    assert result.returncode == 1
    assert "docs/tutorial/first-job.md" in result.stderr
