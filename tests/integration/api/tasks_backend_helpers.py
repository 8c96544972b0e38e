"""Helpers that ``test_tasks_backend.py`` shares with other test modules."""

from __future__ import annotations

import django
import pytest

BACKEND = "django_belay.tasks_backend.BelayBackend"
takes_extras = pytest.mark.skipif(
    (6, 0) <= django.VERSION < (6, 1), reason="@task does not accept extra options in Django 6.0"
)
