"""Embedded PostgreSQL clusters that only the soak test and the test suite need: standbys and older versions."""

from __future__ import annotations

import subprocess
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Final, cast

from django_belay.testing.embedded import Cluster, ClusterError, list_installations, start_cluster

DEBIAN: Final = Path("/usr/lib/postgresql")
#: ``.ci/run --release`` installs conda-forge's builds here.
CONDA: Final = Path(__file__).resolve().parent.parent / ".venv" / "postgresql"


@dataclass(kw_only=True, eq=False)
class Standby(Cluster):
    """A streaming standby. ``primary`` is the primary's connection string."""

    primary: str

    def promote(self) -> None:
        self._control("promote")

    def _create(self, target: Path) -> None:
        options = ["--checkpoint=fast", "--write-recovery-conf", "--pgdata", str(target)]
        self._run(self.installation / "bin" / "pg_basebackup", "--dbname", self.primary, *options)


def start_standby(primary: Cluster) -> Standby:
    return cast(Standby, start_cluster(build=partial(Standby, primary=primary.dsn)))


def find_version(major: int) -> Path:
    """Return the installation directory of a PostgreSQL version from the wheel, Debian or conda-forge."""
    for installation in [*list_installations(), DEBIAN / str(major), CONDA / str(major)]:
        server = installation / "bin" / "postgres"
        if server.exists():
            output = subprocess.run([server, "--version"], capture_output=True, text=True, check=True).stdout
            if f" {major}." in output:
                return installation
    raise ClusterError(
        f"PostgreSQL {major} was not found. Install the Debian package postgresql-{major}, or run: "
        f"micromamba create -p {CONDA / str(major)} -c conda-forge postgresql={major}"
    )


def start_version(major: int) -> Cluster:
    installation = find_version(major)
    return start_cluster(build=lambda **fields: Cluster(**{**fields, "installation": installation}))
