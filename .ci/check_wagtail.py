"""Install the wheel in a new Wagtail project and check that a worker indexes published pages.

Runs on SQLite and on PostgreSQL. The assertions are in ``wagtail_publish.py``.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import tempfile
import uuid
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import psycopg
from psycopg import sql

from django_belay.testing.postgres import find_postgres

ROOT = Path(__file__).resolve().parent.parent
WAGTAIL = "wagtail>=8.1,<8.2"
SETTINGS = """
INSTALLED_APPS += ["django_belay"]
TASKS = {"default": {"BACKEND": "django_belay.tasks_backend.BelayBackend"}}
# As the manual recommends for Wagtail.
TASKS["default"]["OPTIONS"] = {"give_up_on": ["django.core.exceptions.ObjectDoesNotExist"]}
"""
# The options that belay.W015 recommends.
SQLITE = {"OPTIONS": {"transaction_mode": "IMMEDIATE", "timeout": 30}}


def run(directory: Path, *command: str | Path) -> None:
    hidden = ("PYTHONPATH", "PYTHONDONTWRITEBYTECODE", "DJANGO_SETTINGS_MODULE")
    environment = {name: value for name, value in os.environ.items() if name not in hidden}
    subprocess.run(command, cwd=directory, env=environment, check=True)


def install(directory: Path) -> Path:
    """Create an environment with Wagtail and the wheel, and return its bin directory."""
    run(ROOT, sys.executable, "-m", "hatchling", "build", "--target", "wheel", "--directory", directory)
    (wheel,) = directory.glob("*.whl")
    run(directory, sys.executable, "-m", "venv", "--without-pip", "venv")
    programs = directory / "venv/bin"
    pip = (sys.executable, "-m", "pip", "--python", str(programs / "python"), "--disable-pip-version-check")
    run(directory, *pip, "install", "--quiet", "--no-compile", f"{wheel}[binary]", WAGTAIL)
    return programs


@contextmanager
def postgres_database() -> Iterator[dict[str, Any]]:
    name = f"belay_wagtail_{uuid.uuid4().hex[:8]}"
    with find_postgres() as server, psycopg.connect(server.dsn, autocommit=True) as connection:
        connection.execute(sql.SQL("CREATE DATABASE {}").format(sql.Identifier(name)))
        try:
            yield {**server.django_settings(), "NAME": name}
        finally:
            connection.execute(sql.SQL("DROP DATABASE {} WITH (FORCE)").format(sql.Identifier(name)))


def check(programs: Path, project: Path, database: dict[str, Any], extra_apps: list[str]) -> None:
    project.mkdir()
    run(project, programs / "wagtail", "start", "cms", ".")
    with (project / "cms/settings/base.py").open("a") as settings:
        settings.write(f'{SETTINGS}DATABASES["default"].update({database!r})\n')
        settings.write(f"INSTALLED_APPS += {extra_apps!r}\n")
    manage = (programs / "python", "manage.py")
    run(project, *manage, "migrate", "-v0")
    shutil.copy(ROOT / ".ci/wagtail_publish.py", project)
    run(project, *manage, "shell", "-v0", "-c", "import wagtail_publish; wagtail_publish.main()")


def main() -> None:
    with tempfile.TemporaryDirectory(prefix="belay-wagtail-") as name:
        directory = Path(name)
        programs = install(directory)
        with ThreadPoolExecutor() as pool:
            on_sqlite = pool.submit(check, programs, directory / "sqlite", SQLITE, [])
            with postgres_database() as database:
                check(programs, directory / "postgres", database, ["django.contrib.postgres"])
            on_sqlite.result()


if __name__ == "__main__":
    main()
