"""The benchmark settings with the admin enabled."""

from django_belay.databases import with_belay_index
from soak.bench.settings import *  # noqa: F403
from soak.bench.settings import BELAY, DATABASES
from soak.bench.settings import INSTALLED_APPS as _APPS

if "STORAGE" in BELAY:
    DATABASES = with_belay_index(DATABASES, BELAY["STORAGE"]["OPTIONS"]["directory"])
    DATABASE_ROUTERS = ["django_belay.routers.BelayRouter"]
INSTALLED_APPS = [
    "django.contrib.auth", "django.contrib.contenttypes", "django.contrib.sessions", "django.contrib.messages",
    "django.contrib.admin", "django.contrib.staticfiles", *_APPS,
]  # fmt: skip
MIDDLEWARE = [
    "django.contrib.sessions.middleware.SessionMiddleware",
    "django.contrib.auth.middleware.AuthenticationMiddleware",
    "django.contrib.messages.middleware.MessageMiddleware",
]
TEMPLATES = [
    {
        "BACKEND": "django.template.backends.django.DjangoTemplates",
        "APP_DIRS": True,
        "OPTIONS": {
            "context_processors": [
                "django.template.context_processors.request",
                "django.contrib.auth.context_processors.auth",
                "django.contrib.messages.context_processors.messages",
            ]
        },
    }
]
ROOT_URLCONF = "soak.bench.admin_urls"
STATIC_URL = "/static/"
ALLOWED_HOSTS = ["*"]
