"""A PgBouncer in transaction mode before a server."""

from __future__ import annotations

import shutil
import socket
import subprocess
from typing import Final

import psycopg
from psycopg.conninfo import conninfo_to_dict, make_conninfo

from django_belay.testing.embedded import Account, Cluster
from tests.integration.workers import eventually

#: Fewer than the clients have connections, so that transactions change places.
SERVER_CONNECTIONS: Final = 4


def find_program() -> str:
    """Debian's package puts it where only root looks."""
    return shutil.which("pgbouncer") or "/usr/sbin/pgbouncer"


def keeps_track_of_statements() -> bool:
    """Whether prepared statements work through it: from 1.21 on."""
    said = subprocess.run([find_program(), "--version"], capture_output=True, text=True, check=True).stdout
    major, minor = said.split()[1].split(".")[:2]
    return (int(major), int(minor)) >= (1, 21)


class Bouncer:
    """Runs until it is closed."""

    def __init__(self, cluster: Cluster) -> None:
        program = find_program()
        with socket.create_server(("127.0.0.1", 0)) as free:
            self.port: int = free.getsockname()[1]
        self._file = cluster.base / "pgbouncer.ini"
        self._log = cluster.base / "pgbouncer.log"
        self.point_at(cluster)
        self.process = subprocess.Popen(
            [program, str(self._file)],
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            **_as(cluster.account),
        )
        eventually(self._answers, what=self._log)

    def point_at(self, cluster: Cluster) -> None:
        """Write which server stands behind it."""
        server = conninfo_to_dict(cluster.dsn)
        self._file.write_text(f"""\
[databases]
* = host={server["host"]} user={server["user"]}
[pgbouncer]
pool_mode = transaction
listen_addr = 127.0.0.1
listen_port = {self.port}
unix_socket_dir =
auth_type = any
admin_users = postgres
default_pool_size = {SERVER_CONNECTIONS}
max_client_conn = 200
{"max_prepared_statements = 200" if keeps_track_of_statements() else ""}
server_login_retry = 1
logfile = {self._log}
""")
        self._file.chmod(0o644)

    def dsn(self, of: str) -> str:
        """The way to a database through it."""
        return make_conninfo(of, host="127.0.0.1", port=str(self.port))

    def _answers(self) -> bool:
        try:
            socket.create_connection(("127.0.0.1", self.port)).close()
        except OSError:
            return False
        return True

    def command(self, text: str) -> None:
        """Of its console: RELOAD, PAUSE, RESUME, KILL."""
        dsn = make_conninfo(host="127.0.0.1", port=str(self.port), dbname="pgbouncer", user="postgres")
        with psycopg.connect(dsn, autocommit=True) as connection:
            connection.execute(text.encode())

    def close(self) -> None:
        """At once: newer ones wait for their clients on SIGTERM."""
        self.process.kill()
        self.process.wait()


def _as(account: Account) -> dict[str, object]:
    """It refuses to run as root, too."""
    return {"user": account.uid, "group": account.gid, "extra_groups": []} if account.is_other_user else {}
