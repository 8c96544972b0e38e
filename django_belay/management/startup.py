"""Loads the project in processes that do not start through its ``manage.py``."""

from __future__ import annotations

import os
from importlib import import_module
from importlib.util import find_spec

import django


def setup_django() -> None:
    """Call ``django.setup()``, with the settings importer of django-configurations if the project uses it."""
    if os.environ.get("DJANGO_CONFIGURATION") and find_spec("configurations"):
        import_module("configurations.importer").install()
    django.setup()
