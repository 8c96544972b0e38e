"""Settings of an ordinary Celery project. Only deployment.json, which the tests write, differs by target."""

import json
from pathlib import Path

from shop.schedules import get_beat_schedule

BASE_DIR = Path(__file__).resolve().parent.parent
SECRET_KEY = "test"
TIME_ZONE = "UTC"
ROOT_URLCONF = "proj.urls"

CELERY_BEAT_SCHEDULE = get_beat_schedule()
CELERY_IMPORTS = ["shop.exports"]
CELERY_TASK_ROUTES = {"shop.tasks.report_*": {"queue": "reports"}}

# INSTALLED_APPS, DATABASES, CELERY_BROKER_URL, and either CELERY_RESULT_BACKEND or BELAY.
globals().update(json.loads((BASE_DIR / "deployment.json").read_text()))
