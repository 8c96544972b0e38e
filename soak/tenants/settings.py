"""The benchmarks' settings, with a fair queue and the API's rate limit."""

import json
import os
from pathlib import Path

from soak.bench.settings import *  # noqa: F403
from soak.bench.settings import BELAY, DATABASES, LOGGING
from soak.tenants.records import RAISE_FACTOR, Options

SOAK_OPTIONS = Options(**json.loads(os.environ["SOAK_OPTIONS"]))
SOAK_DIRECTORY = Path(os.environ["SOAK_DIRECTORY"])
SOAK_API_PORT = int(os.environ["SOAK_API_PORT"])
SOAK_RATE = SOAK_OPTIONS.rate * (RAISE_FACTOR if os.environ.get("SOAK_RELEASE") == "2" else 1)

INSTALLED_APPS = ["django_belay", "soak.tenants"]
BELAY |= {
    "QUEUES": {"default": {"limit": SOAK_OPTIONS.slots, "partition": ("input", "tenant"), "fair": True}},
    "RATES": {"api": {"allowed": SOAK_RATE, "period": SOAK_OPTIONS.period, "per_key": SOAK_OPTIONS.per_key}},
    "LEASE_TTL": SOAK_OPTIONS.lease,
}
if DATABASES["default"]["ENGINE"].endswith("sqlite3"):
    DATABASES["default"]["OPTIONS"] = {"transaction_mode": "IMMEDIATE", "timeout": 30}
LOGGING["formatters"] = {"line": {"format": "%(created).3f %(process)d %(levelname)s %(message)s"}}
LOGGING["handlers"]["console"]["formatter"] = "line"
