"""Settings for the workers that tests start. Each test passes its options in the environment."""

import atexit
import gc
import json
import os

from django_belay.databases import with_belay_index
from tests.settings import *  # noqa: F403

atexit.register(gc.freeze)  # Skips the final collection, so that processes exit sooner.
# Workers start faster without the admin.
INSTALLED_APPS = [app for app in INSTALLED_APPS if app != "django.contrib.admin"]  # noqa: F405
ROOT_URLCONF = None
ALLOWED_HOSTS = ["127.0.0.1"]  # For belay_runserver.

DATABASES = {"default": json.loads(os.environ["BELAY_TEST_WORKER_DATABASE"])}
BELAY = {"ENCRYPTION_KEYS": [bytes(32)], **json.loads(os.environ["BELAY_TEST_WORKER_OPTIONS"])}
if "directory" in BELAY.get("STORAGE", {}).get("OPTIONS", {}):
    DATABASES = with_belay_index(DATABASES, BELAY["STORAGE"]["OPTIONS"]["directory"])
LOGGING = {
    "version": 1,
    "disable_existing_loggers": False,
    "formatters": {"plain": {"format": "%(process)d %(name)s %(levelname)s %(message)s"}},
    "handlers": {"console": {"class": "logging.StreamHandler", "formatter": "plain"}},
    "loggers": {"django_belay": {"handlers": ["console"], "level": "DEBUG"}},
}
