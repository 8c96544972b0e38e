"""Under ``--require-tools``, no test is skipped because an optional package is missing."""

import importlib.util

import django
import pytest

from tests.prerequisites import missing_tool

TASKS = "django.tasks" if django.VERSION >= (6, 0) else "django_tasks"


@pytest.mark.parametrize("name", ["atheris", "cryptography", "testcontainers", TASKS])
def test_optional_package_is_installed(pytestconfig, name):
    if importlib.util.find_spec(name) is None:
        missing_tool(pytestconfig, f"{name} is not installed, so its tests are skipped.")
