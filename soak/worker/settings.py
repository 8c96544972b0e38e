"""Django settings for the soak test's workers.

They use the PostgreSQL database in ``DATABASE_URL`` if that is set, or else the journal in ``SOAK_JOURNAL``.
"""

import os
from typing import Any

from psycopg.conninfo import conninfo_to_dict

from soak.plan import SHUTDOWN_GRACE_S

SECRET_KEY = "for soaks only"
USE_TZ = True
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
INSTALLED_APPS = ["django_belay", "soak.worker"]
BELAY: dict[str, Any] = {
    "QUEUES": {"default": 20, "children": 20, "flow": 10, "features": 20, "stays": 20, "keyed": 20},
    "PROCESSES": int(os.environ.get("SOAK_PROCESSES", "1")),
    "LEASE_TTL": 6,
    "SWEEP_INTERVAL": 1,
    "SYNC_INTERVAL": 1,
    "CRON_INTERVAL": 5,
    "SHUTDOWN_GRACE": SHUTDOWN_GRACE_S,
    # Disable pruning, because the checks need every job.
    "RETENTION": {"succeeded": None, "failed": None, "cancelled": None},
    "CLOCK": "soak.worker.clock.SkewedClock",
}
if url := os.environ.get("DATABASE_URL"):
    parameters = conninfo_to_dict(url)
    credentials = {key.upper(): str(parameters.pop(key, "")) for key in ("host", "port", "user", "password")}
    DATABASES: dict[str, dict[str, Any]] = {
        "default": {
            "ENGINE": "django.db.backends.postgresql",
            "NAME": parameters.pop("dbname", "postgres"),
            "OPTIONS": {"connect_timeout": 5, **parameters},
            "CONN_MAX_AGE": None,
            "CONN_HEALTH_CHECKS": True,
            **credentials,
        }
    }
else:
    DIRECTORY = os.environ["SOAK_JOURNAL"]
    INSTALLED_APPS = ["django_belay", "soak.worker.compaction.FrequentCompaction", "soak.web"]
    ROOT_URLCONF = "soak.web.urls"
    DATABASES = {
        "default": {
            "ENGINE": "django.db.backends.sqlite3",
            "NAME": os.path.join(os.path.dirname(DIRECTORY), "db.sqlite3"),
            "OPTIONS": {
                "transaction_mode": "IMMEDIATE",
                "timeout": 30,
                "init_command": "PRAGMA journal_mode=wal",
            },
        }
    }
    BELAY["QUEUES"]["web"] = 10
    BELAY["STORAGE"] = {
        "BACKEND": "django_belay.storage.journal",
        "OPTIONS": {"directory": DIRECTORY, "validated_filesystem": True, "segment_bytes": 16_777_352},
    }
LOGGING = {
    "version": 1,
    "disable_existing_loggers": False,
    "formatters": {"line": {"format": "%(asctime)s %(process)d %(levelname)s %(message)s"}},
    "handlers": {"console": {"class": "logging.StreamHandler", "formatter": "line"}},
    "root": {"handlers": ["console"], "level": "WARNING"},
}
