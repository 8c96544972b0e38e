"""Helpers that ``test_admin_sites.py`` shares with other test modules."""

SETTINGS = """
INSTALLED_APPS = [*{apps!r}, *INSTALLED_APPS]
INSTALLED_APPS += [f"django.contrib.{{app}}" for app in ("auth", "contenttypes", "sessions", "messages")]
MIDDLEWARE = [
    "django.contrib.sessions.middleware.SessionMiddleware",
    "django.contrib.auth.middleware.AuthenticationMiddleware",
    "django.contrib.messages.middleware.MessageMiddleware",
]
from tests.settings import STATIC_URL, TEMPLATES
ROOT_URLCONF = "tests.urls"
ALLOWED_HOSTS = ["testserver"]
"""
