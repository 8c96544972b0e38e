"""Loads the project in processes that do not start through its ``manage.py``."""

from __future__ import annotations

import os
from importlib.util import find_spec

import django

from django_belay.engine.launcher import GEVENT_VARIABLE


def setup_django() -> None:
    prepare_setup()
    django.setup()


def prepare_setup() -> None:
    """Prepare for ``django.setup()`` in projects that use django-configurations or gevent."""
    if os.environ.get("DJANGO_CONFIGURATION") and find_spec("configurations"):
        from configurations import importer

        importer.install()
    if os.environ.get(GEVENT_VARIABLE):
        _prevent_monkey_patching()


def _prevent_monkey_patching() -> None:
    """Keep real threads: timeouts interrupt them, and the event loop needs one to itself."""
    from gevent import events

    def veto_patch(event: object) -> None:
        if isinstance(event, events.GeventWillPatchAllEvent | events.GeventWillPatchModuleEvent):
            raise events.DoNotPatch

    events.subscribers.append(veto_patch)
