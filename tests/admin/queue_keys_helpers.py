"""Helpers that ``test_queue_keys.py`` shares with other test modules."""

from __future__ import annotations

from io import StringIO

from django.core.management import call_command


def command(*arguments):
    call_command(*arguments, stdout=(out := StringIO()))
    return " ".join(out.getvalue().split())
