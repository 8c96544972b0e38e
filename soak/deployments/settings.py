"""The recommended settings, with short delays. ``SOAK_RELEASE`` selects the code of the jobs."""

import os

from soak.bench.settings import *  # noqa: F403
from soak.bench.settings import BELAY, DATABASES

SOAK_RELEASE = int(os.environ.get("SOAK_RELEASE", "0"))
SOAK_BANK_PORT = int(os.environ["SOAK_BANK_PORT"])

INSTALLED_APPS = ["django_belay", "soak.deployments"]
BELAY |= {
    "QUEUES": {os.environ.get("SOAK_QUEUE", "default"): 20},
    "STRICT_REPLAY": True if os.environ.get("SOAK_NO_FREEZE") else "freeze",
    "STEP_DEFAULTS": {"max_attempts": 3, "wait_in_place": 5},
    "JOB_LOGS": True,
    "BACKOFF": [0.2],
    "LEASE_TTL": 8,
    "SWEEP_INTERVAL": 1,
    "SHUTDOWN_GRACE": 1,
}
if DATABASES["default"]["ENGINE"].endswith("sqlite3"):
    DATABASES["default"]["OPTIONS"] = {"transaction_mode": "IMMEDIATE", "timeout": 30}
