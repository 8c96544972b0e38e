"""The benchmarks' settings, with short delays. ``SOAK_RELEASE`` selects the jobs' code."""

import os

from soak.bench.settings import *  # noqa: F403
from soak.bench.settings import BELAY, DATABASES

SOAK_RELEASE = int(os.environ.get("SOAK_RELEASE", "0"))
SOAK_BANK_PORT = int(os.environ["SOAK_BANK_PORT"])

INSTALLED_APPS = ["django_belay", "soak.deployments"]
BELAY |= {
    "QUEUES": {"default": 20},
    "BACKOFF": [0.2],
    "LEASE_TTL": 8,
    "SWEEP_INTERVAL": 1,
    "SHUTDOWN_GRACE": 1,
}
if DATABASES["default"]["ENGINE"].endswith("sqlite3"):
    DATABASES["default"]["OPTIONS"] = {"transaction_mode": "IMMEDIATE", "timeout": 30}
