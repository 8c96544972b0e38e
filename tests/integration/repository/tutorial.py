"""Runs a tutorial by writing its files, running its commands and checking their output."""

from __future__ import annotations

import json
import os
import re
import shlex
import signal
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from urllib.request import ProxyHandler, build_opener

from tests.integration.workers import eventually
from tests.prerequisites import ROOT

TIMEOUT_S = 120

_BLOCK = re.compile(
    r'^```(?P<language>\w+)(?: title="(?P<title>[^"]+)")?(?: at="(?P<at>\w+)")?\n(?P<text>.*?)^```$',
    re.M | re.S,
)

_REQUEST = """
import json
from django.contrib.auth.models import User
from django.test import Client

client = Client(headers={{"host": "127.0.0.1"}})
client.force_login(User.objects.get_or_create(username="reader", is_staff=True, is_superuser=True)[0])
url, data = {url!r}, {data!r}
response = client.get(url) if data is None else client.post(url, data, follow=True)
print("response:", json.dumps([response.status_code, response.content.decode()]))
"""


@dataclass(frozen=True, slots=True)
class Block:
    """A fenced block: a file to write, commands to run, or the output to expect."""

    language: str
    title: str
    at: str
    text: str


def blocks(page: Path) -> Iterator[Block]:
    """Yield the fenced code blocks in a page."""
    for match in _BLOCK.finditer(page.read_text(encoding="utf-8")):
        yield Block(
            language=match["language"], title=match["title"] or "", at=match["at"] or "", text=match["text"]
        )


class Tutorial:
    """Runs tutorial blocks in a directory and collects the commands' output in ``output``."""

    def __init__(self, folder: Path, environment: dict[str, str]) -> None:
        self.folder = folder
        self.environment = environment
        self.output = ""
        self._last_output = ""

    def follow(self, block: Block) -> None:
        """Run a shell block, check an output block or write a file block."""
        if block.language == "sh":
            self._last_output = "".join(self._run(line) for line in block.text.splitlines())
            self.output += self._last_output
        elif block.language == "text":
            assert matches(block.text, self._last_output), (
                f"expected:\n{block.text}\nfound:\n{self._last_output}"
            )
        elif block.title:
            self._write(block)

    @property
    def job_id(self) -> str:
        """The ID that ``belay_enqueue`` printed last."""
        return str(re.findall(r"^(\d+) ready$", self.output, re.M)[-1])

    def request(self, url: str, data: dict[str, str] | None = None) -> str:
        """Get a page of the project as a superuser, or post ``data`` to it, and return the response body."""
        output = self._run_code(_REQUEST.format(url=url, data=data))
        status, body = json.loads(re.findall(r"^response: (.*)$", output, re.M)[0])
        assert status == 200, output
        return str(body)

    def _write(self, block: Block) -> None:
        """Add the block to the file named in its title, creating the file if necessary."""
        path = self.folder / block.title
        before = path.read_text(encoding="utf-8") if path.exists() else ""
        text = block.text + before if block.at == "top" else f"{before}\n{block.text}"
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text, encoding="utf-8")

    def _run_code(self, code: str) -> str:
        return self._run(shlex.join(["python", "manage.py", "shell", "--command", code]))

    def _run(self, line: str) -> str:
        words = shlex.split(line)
        if "12345" in words:  # A placeholder for the ID that belay_enqueue printed.
            words[words.index("12345")] = self.job_id
        if words[0] == "pip":
            return ""  # The package is provided through PYTHONPATH.
        if words[0] == "django-admin":
            words = ["python", "-m", "django", *words[1:]]
        assert words[0] == "python", f"Unsupported tutorial command {words[0]!r}."
        environment = {**self.environment, "PYTHONPATH": str(ROOT)}
        environment.pop("DJANGO_SETTINGS_MODULE", None)
        if words[-1] == "belay_runserver":
            return self._serve(words, environment)
        result = subprocess.run(
            [sys.executable, *words[1:]],
            cwd=self.folder,
            env=environment,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=TIMEOUT_S,
            check=False,
        )
        assert result.returncode == 0, f"{line}\nexited with status {result.returncode}:\n{result.stdout}"
        return result.stdout

    def _serve(self, words: list[str], environment: dict[str, str]) -> str:
        """Run the development server on a free port, request a file of the admin, and press Ctrl-C."""
        log = self.folder / "server.log"
        with log.open("w") as file:
            server = subprocess.Popen(
                [sys.executable, *words[1:], "0"],
                cwd=self.folder,
                env=environment,
                stdout=file,
                stderr=file,
                start_new_session=True,
            )
        try:
            eventually(lambda: "is ready" in log.read_text(), what=log.read_text)
            (url,) = eventually(lambda: re.findall(r"server at (\S+)", log.read_text()), what=log.read_text)
            with build_opener(ProxyHandler({})).open(f"{url}static/django_belay/admin.css") as response:
                assert response.status == 200
        finally:
            os.killpg(server.pid, signal.SIGINT)
            assert server.wait(TIMEOUT_S) == 0, log.read_text()
        return log.read_text()


def check_tutorials(tutorial: Tutorial) -> None:
    """Follow the three tutorials, and visit the pages of the resulting project."""
    for page in ("first-job.md", "replay.md", "approval-and-progress.md"):
        for block in blocks(ROOT / "docs" / "tutorial" / page):
            tutorial.follow(block)
    form = tutorial.request("/episodes/")
    progress_page = tutorial.request(f"/episodes/{tutorial.job_id}/")
    (status_url,) = re.findall(r'<progress [^>]*data-url="([^"]+)"', progress_page)
    status = json.loads(tutorial.request(status_url))
    submitted = tutorial.request("/episodes/", {"title": "Second"})
    assert "belay.W" not in tutorial.output
    assert tutorial.output.count("which is expensive") == 1
    assert tutorial.output.count("mixing intro") == 1
    assert status == {"state": "succeeded", "finished": True, "published": {"done": 4, "total": 4}}
    assert 'name="title"' in form
    assert "<progress" in submitted


def matches(expected: str, output: str) -> bool:
    """Return whether the expected lines appear in the output in order. ``…`` matches any text."""
    lines = iter(output.splitlines())
    return all(
        any(_line_matches(line, candidate) for candidate in lines)
        for line in expected.splitlines()
        if line != "…"
    )


def _line_matches(expected: str, actual: str) -> bool:
    return re.fullmatch(".*".join(map(re.escape, expected.split("…"))), actual) is not None
