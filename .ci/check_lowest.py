"""Installs the lowest versions that ``pyproject.toml`` allows to users, and runs tests on them.

``python3 .ci/check_lowest.py [pytest arguments]``; without arguments a selection that touches every dependency.
The environment stays in ``.venv/lowest`` until a bound changes. Tools of the tests are the newest.
"""

from __future__ import annotations

import re
import subprocess
import sys
import tomllib
import venv
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
ENVIRONMENT = ROOT / ".venv" / "lowest"
PYTHON = ENVIRONMENT / "bin" / "python"
#: Besides the dependencies of everybody.
EXTRAS = ("binary", "encryption", "opentelemetry", "prometheus", "tasks")
SELECTION = (
    "tests/unit/contract", "tests/unit/test_checks.py", "tests/unit/journal/test_record.py",
    "tests/integration/api/test_enqueue.py", "tests/integration/storage/test_pool.py", "tests/integration/storage/test_listen.py",
    "tests/integration/api/test_tasks_backend.py", "tests/integration/contrib/test_monitoring.py", "tests/admin/test_changelist.py",
)  # fmt: skip


def lowest() -> str:
    """A constraint for each lower bound."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]
    asked = [
        *project["dependencies"],
        *(one for name in EXTRAS for one in project["optional-dependencies"][name]),
    ]
    found = {one: re.fullmatch(r"([\w.-]+)(?:\[[\w,-]+\])?>=([\d.]+)", one) for one in asked}
    if unbound := [one for one, bound in found.items() if bound is None]:
        sys.exit(f"no lower bound: {', '.join(unbound)}")
    return "".join(sorted({f"{bound[1]}=={bound[2]}\n" for bound in found.values() if bound is not None}))


def prepare(constraints: str) -> None:
    """Make the environment, unless it stands with just these."""
    noted = ENVIRONMENT / "constraints.txt"
    if noted.exists() and noted.read_text(encoding="utf-8") == constraints:
        return
    venv.create(ENVIRONMENT, clear=True, with_pip=True)
    wanted = ENVIRONMENT / "wanted.txt"
    wanted.write_text(constraints, encoding="utf-8")
    options = [
        "--quiet",
        "--disable-pip-version-check",
        "--constraint",
        str(wanted),
        "--editable",
        ".[tasks,test]",
    ]
    subprocess.run([PYTHON, "-m", "pip", "install", *options], cwd=ROOT, check=True)
    wanted.rename(noted)


def main(arguments: list[str]) -> int:
    constraints = lowest()
    sys.stdout.write(constraints)
    sys.stdout.flush()
    prepare(constraints)
    return subprocess.run(
        [PYTHON, "-m", "pytest", "-q", *(arguments or SELECTION)], cwd=ROOT, check=False
    ).returncode


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
