"""A temporary MariaDB server, for tests of projects that keep their own data in MySQL."""

from __future__ import annotations

import os
import shutil
import subprocess
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from uuid import uuid4

import pymysql
import pytest

from tests.prerequisites import missing_tool

#: Put this in the settings module of a project that runs in another process. Django imports ``MySQLdb``.
INSTALL_DRIVER = "import pymysql\npymysql.install_as_MySQLdb()\n"
START_TIMEOUT_S = 60


@dataclass(frozen=True, slots=True)
class MariaDB:
    socket: Path

    def connect(self, database: str | None = None) -> pymysql.Connection:
        return pymysql.connect(unix_socket=str(self.socket), user="root", database=database, autocommit=True)

    def create_database(self) -> dict[str, Any]:
        """Create an empty database, and return its entry for ``DATABASES``."""
        name = f"belay_{uuid4().hex}"
        with self.connect() as connection, connection.cursor() as cursor:
            cursor.execute("EXECUTE IMMEDIATE CONCAT('CREATE DATABASE ', %s)", [name])
        return {"ENGINE": "django.db.backends.mysql", "NAME": name, "HOST": str(self.socket), "USER": "root"}


@contextmanager
def start_mariadb(config: pytest.Config) -> Iterator[MariaDB]:
    """Run a server that listens only on a Unix socket in a private directory, and delete it on exit.

    If MariaDB is not installed, skip the test, or fail it under ``--require-tools``.
    """
    program = shutil.which("mariadbd") or shutil.which("/usr/sbin/mariadbd")
    if program is None:
        missing_tool(config, "MariaDB is not installed. On Debian, install mariadb-server-core.")
    pymysql.install_as_MySQLdb()
    # The path of pytest's temporary directory can be too long for a socket.
    with tempfile.TemporaryDirectory(prefix="belay-mariadb-") as directory:
        server, log = MariaDB(Path(directory, "socket")), Path(directory, "server.log")
        command = [
            program,
            "--no-defaults",
            f"--datadir={directory}",
            f"--tmpdir={directory}",
            f"--socket={server.socket}",
            "--skip-networking",
            "--skip-grant-tables",  # Without accounts, the server can start in an empty directory.
            "--character-set-server=utf8mb4",
            "--innodb-log-file-size=16M",
            "--innodb-flush-log-at-trx-commit=2",
            *(["--user=root"] if os.geteuid() == 0 else []),
        ]
        with log.open("wb") as output, subprocess.Popen(command, stdout=output, stderr=output) as process:
            try:
                deadline = time.monotonic() + START_TIMEOUT_S
                while "ready for connections" not in log.read_text():
                    if process.poll() is not None or time.monotonic() > deadline:
                        pytest.fail(f"MariaDB did not start:\n{log.read_text()}")
                    time.sleep(0.05)
                yield server
            finally:
                process.kill()
