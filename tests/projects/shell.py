"""A long-running ``manage.py shell`` that stands for a project's web process."""

import json
import subprocess
import sys
from textwrap import dedent

SERVE = """
import json as _json, os as _os, sys as _sys, traceback as _traceback

_responses = _os.fdopen(_os.dup(1), "w")
_os.dup2(2, 1)
for _line in _sys.stdin:
    _mode, _code = _json.loads(_line)
    try:
        _response = {"value": eval(compile(_code, "<shell>", _mode), globals())}
    except BaseException:
        _response = {"error": _traceback.format_exc()}
    print(_json.dumps(_response, default=str), file=_responses, flush=True)
"""


class Shell:
    def __init__(self, project):
        project.write("serve_shell.py", SERVE)
        self._process = subprocess.Popen(
            [sys.executable, "manage.py", "shell", "-v0", "-c", "import serve_shell"],
            cwd=project.path,
            env=project.environment,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )

    def evaluate(self, expression):
        """Return the value of an expression, as JSON."""
        return self._send("eval", expression)

    def execute(self, statements):
        self._send("exec", dedent(statements))

    def close(self):
        self._process.kill()
        self._process.communicate()

    def _send(self, mode, code):
        print(json.dumps([mode, code]), file=self._process.stdin, flush=True)
        line = self._process.stdout.readline()
        assert line, "The shell exited. See the captured output."
        response = json.loads(line)
        assert "error" not in response, f"{code}\n{response['error']}"
        return response["value"]
