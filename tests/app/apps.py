import json
import os
from importlib import import_module

from django.apps import AppConfig


class TestAppConfig(AppConfig):
    name = "tests.app"
    label = "belay_testapp"
    default_auto_field = "django.db.models.BigAutoField"

    def ready(self) -> None:
        """Override the module constants that a test passed to ``start_worker(constants=...)``."""
        for path, value in json.loads(os.environ.get("BELAY_TEST_CONSTANTS", "{}")).items():
            module_name, _, name = f"django_belay.{path}".rpartition(".")
            module = import_module(module_name)
            assert hasattr(module, name), f"Unknown constant {path}"
            setattr(module, name, value)
