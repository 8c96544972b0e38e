"""Django settings for the benchmarks. Environment variables supply the database and the BELAY setting."""

import json
import os

SECRET_KEY = "for benchmarks only"
USE_TZ = True
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
DATABASES = {"default": json.loads(os.environ["BELAY_BENCH_DATABASE"])}
INSTALLED_APPS = ["django_belay", "soak.bench"]
BELAY = json.loads(os.environ.get("BELAY_BENCH_OPTIONS", "{}"))
_LOG_LEVEL = os.environ.get("BELAY_BENCH_LOG", "WARNING")
LOGGING = {
    "version": 1,
    "disable_existing_loggers": False,
    "handlers": {"console": {"class": "logging.StreamHandler", "level": _LOG_LEVEL}},
    "root": {"handlers": ["console"], "level": _LOG_LEVEL},
}
