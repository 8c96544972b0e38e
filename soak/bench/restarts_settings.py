"""Django settings for the site, worker and owner of ``soak.bench.restarts``."""

import os

from soak.bench.settings import *  # noqa: F403

INSTALLED_APPS = ["django_belay", "soak.web", "soak.worker"]
ROOT_URLCONF = "soak.web.urls"
LOGGING = {
    "version": 1,
    "disable_existing_loggers": False,
    "formatters": {"line": {"format": "%(asctime)s %(process)d %(levelname)s %(message)s"}},
    "handlers": {
        "file": {
            "class": "logging.FileHandler",
            "filename": os.environ["BELAY_BENCH_LOG_FILE"],
            "formatter": "line",
        }
    },
    "root": {"handlers": ["file"], "level": "WARNING"},
    "loggers": {"django_belay.journal": {"level": "INFO"}},  # It reports each opening of the store.
}
