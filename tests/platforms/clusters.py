"""Embedded PostgreSQL servers that only the project's own tests need: standbys and older versions."""

from __future__ import annotations

import subprocess
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import cast

from django_belay.testing.embedded import Cluster, ClusterError, list_installations, start_cluster

DEBIAN = Path("/usr/lib/postgresql")


@dataclass(kw_only=True, eq=False)
class Standby(Cluster):
    """A streaming standby of the server with the connection string ``primary``."""

    primary: str

    def promote(self) -> None:
        self._control("promote")

    def _create(self, target: Path) -> None:
        options = ["--checkpoint=fast", "--write-recovery-conf", "--pgdata", str(target)]
        self._run(self.installation / "bin" / "pg_basebackup", "--dbname", self.primary, *options)


def start_standby(primary: Cluster) -> Standby:
    return cast(Standby, start_cluster(factory=partial(Standby, primary=primary.dsn)))


def find_version(major: int) -> Path:
    """Return the installation directory of a version, from the wheel or from Debian's packages."""
    for installation in [*list_installations(), DEBIAN / str(major)]:
        server = installation / "bin" / "postgres"
        if server.exists():
            output = subprocess.run([server, "--version"], capture_output=True, text=True, check=True).stdout
            if f" {major}." in output:
                return installation
    raise ClusterError(f"PostgreSQL {major} was not found. Install the Debian package postgresql-{major}.")
