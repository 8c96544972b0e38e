"""Run PgBouncer in front of a test server."""

from __future__ import annotations

import shutil
import socket
import subprocess
import time
from typing import Final

import psycopg
from psycopg.conninfo import conninfo_to_dict, make_conninfo

from django_belay.testing.embedded import Account, Cluster

#: Fewer than the number of client connections, so that clients must share server connections.
SERVER_CONNECTIONS: Final = 4


def find_program() -> str | None:
    """Return the path of PgBouncer. Debian installs it in a directory that is only on root's PATH."""
    return shutil.which("pgbouncer") or shutil.which("/usr/sbin/pgbouncer")


def supports_prepared_statements(program: str) -> bool:
    output = subprocess.run([program, "--version"], capture_output=True, text=True, check=True).stdout
    major, minor = output.split()[1].split(".")[:2]
    return (int(major), int(minor)) >= (1, 22)  # 1.21 ignores the DEALLOCATE ALL of psycopg's rollback.


class Bouncer:
    """A PgBouncer process."""

    def __init__(
        self,
        program: str,
        cluster: Cluster,
        *,
        pool_size: int = SERVER_CONNECTIONS,
        mode: str = "transaction",
    ) -> None:
        self._mode = mode
        self._program = program
        self._pool_size = pool_size
        with socket.create_server(("127.0.0.1", 0)) as free:
            self.port: int = free.getsockname()[1]
        self._file = cluster.base / "pgbouncer.ini"
        self._log = cluster.base / "pgbouncer.log"
        self.point_at(cluster)
        self.process = subprocess.Popen(
            [program, str(self._file)],
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            **_user_arguments(cluster.account),
        )
        deadline = time.monotonic() + 60
        while not self._is_listening():
            if time.monotonic() > deadline:
                raise TimeoutError(f"PgBouncer did not start. See {self._log}.")
            time.sleep(0.02)

    def point_at(self, cluster: Cluster) -> None:
        """Write a configuration that forwards to ``cluster``. A running PgBouncer then needs a RELOAD."""
        server = conninfo_to_dict(cluster.dsn)
        self._file.write_text(f"""\
[databases]
* = host={server["host"]} user={server["user"]}
[pgbouncer]
pool_mode = {self._mode}
listen_addr = 127.0.0.1
listen_port = {self.port}
unix_socket_dir =
auth_type = any
admin_users = postgres
default_pool_size = {self._pool_size}
max_client_conn = 200
{"max_prepared_statements = 200" if supports_prepared_statements(self._program) else ""}
server_login_retry = 1
logfile = {self._log}
""")
        self._file.chmod(0o644)

    def dsn(self, direct_dsn: str) -> str:
        """Return a connection string for the same database through PgBouncer."""
        return make_conninfo(direct_dsn, host="127.0.0.1", port=str(self.port))

    def _is_listening(self) -> bool:
        try:
            socket.create_connection(("127.0.0.1", self.port)).close()
        except OSError:
            return False
        return True

    def command(self, text: str) -> None:
        """Run an admin console command, such as RELOAD."""
        dsn = make_conninfo(host="127.0.0.1", port=str(self.port), dbname="pgbouncer", user="postgres")
        with psycopg.connect(dsn, autocommit=True) as connection:
            connection.execute(text.encode())

    def close(self) -> None:
        """Kill PgBouncer. After SIGTERM, newer versions would wait for their clients."""
        self.process.kill()
        self.process.wait()


def _user_arguments(account: Account) -> dict[str, object]:
    """Return the ``Popen`` arguments to run as ``account``, because PgBouncer cannot run as root."""
    return {"user": account.uid, "group": account.gid, "extra_groups": []} if account.is_other_user else {}
