"""How to install, configure and start each system.

The peers' versions are pinned, because the page describes their guarantees. Check those when you upgrade.
"""

from __future__ import annotations

import tomllib
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any

from soak.bench.site import ROOT

DRIVERS = "soak.bench.peers.drivers"
DJANGO = ("Django", "psycopg[binary]")


@dataclass(frozen=True, kw_only=True)
class System:
    name: str
    requirements: tuple[str, ...]
    driver: str
    worker: str  # The arguments of "python -m". Without {processes}, the command is run once per process.
    succeeded_sql: str
    enqueued_sql: str = ""
    apps: tuple[str, ...] | None = None  # None if the system does not use Django.
    settings: Mapping[str, Any] = field(default_factory=dict, hash=False)


_project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
BELAY = System(
    name="django_belay",
    requirements=(*_project["dependencies"], *_project["optional-dependencies"]["binary"], "redis"),
    driver="jobs",
    worker="django belay_worker -v 0 --processes {processes}",
    succeeded_sql="SELECT count(*) FROM belay_jobs WHERE state = 'succeeded'",
    enqueued_sql="SELECT count(*) FROM belay_jobs",
    apps=("django_belay",),
)
JOURNAL = replace(BELAY, name="django_belay (journal)")
TWO_PROCESSES = replace(BELAY, name="django_belay (2 processes)")
ASYNCPG = System(
    name="PGQueuer (asyncpg)",
    requirements=("pgqueuer==2.5.0", "uvloop", "asyncpg"),
    driver="pgqueuer_app",
    worker=f"pgqueuer run {DRIVERS}.pgqueuer_app:create --batch-size {{concurrency}}",
    succeeded_sql="SELECT count(*) FROM pgqueuer_log WHERE status = 'successful'",
    enqueued_sql="SELECT count(*) FROM pgqueuer",
)
CELERY = System(
    name="Celery (Redis)",
    requirements=("celery[redis]==5.7.0", *DJANGO),
    driver="celery_app",
    worker=f"celery -A {DRIVERS}.celery_app worker --without-mingle --concurrency {{processes}}",
    succeeded_sql="",  # Celery stores no results by default.
    apps=(),
)
BRIDGE = replace(
    BELAY,
    name="django_belay (Celery bridge)",
    requirements=(CELERY.requirements[0], *BELAY.requirements),
    driver=CELERY.driver,
    worker="django belay_worker -v 0 --preload --concurrency {processes}",
    settings={"BELAY": {"CELERY": {"APP": f"{DRIVERS}.celery_app.app"}, "QUEUES": {}}},
)
PROCRASTINATE = System(
    name="Procrastinate",
    requirements=("procrastinate==3.12.0", *DJANGO),
    driver="procrastinate_app",
    worker="django procrastinate worker --concurrency {concurrency}",
    succeeded_sql="SELECT count(*) FROM procrastinate_jobs WHERE status = 'succeeded'",
    apps=("procrastinate.contrib.django",),
    settings={"PROCRASTINATE_IMPORT_PATHS": [f"{DRIVERS}.procrastinate_app"]},
)
TASKS_DB = System(
    name="django-tasks-db",
    requirements=("django-tasks-db==0.13.0", *DJANGO),
    driver="tasks_db_app",
    worker="django db_worker -v 0 --no-startup-delay",
    succeeded_sql="SELECT count(*) FROM django_tasks_database_dbtaskresult WHERE status = 'SUCCESSFUL'",
    apps=("django_tasks_db",),
    settings={"TASKS": {"default": {"BACKEND": "django_tasks_db.DatabaseBackend"}}},
)
DBOS_POLL_S = 0.02
DBOS = System(
    name="DBOS",
    requirements=("dbos==3.9.0", "psycopg[binary]"),
    driver="dbos_app",
    worker=f"{DRIVERS} dbos_app work {{concurrency}} {DBOS_POLL_S}",
    succeeded_sql="SELECT count(*) FROM dbos.workflow_status WHERE status = 'SUCCESS'",
)
