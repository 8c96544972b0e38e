"""The soak worker's settings, with INFO logging and per-test overrides from the environment."""

import json
import os

from soak.worker.settings import *  # noqa: F403
from soak.worker.settings import BELAY, DATABASES, LOGGING

BELAY.update(json.loads(os.environ.get("BELAY_TEST_WORKER_OPTIONS", "{}")))
DATABASES["default"].update(BELAY.pop("DATABASE", {}))
LOGGING["loggers"] = {"django_belay": {"level": "INFO"}}
INSTALLED_APPS = [*INSTALLED_APPS, "tests.platforms"]  # noqa: F405
