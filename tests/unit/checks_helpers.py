"""Helpers that ``test_checks.py`` shares with other test modules."""

from __future__ import annotations

from typing import Any

from django.core.checks import CheckMessage
from django.test import override_settings

from django_belay.checks import check_belay


def check_settings(**belay: Any) -> dict[str, CheckMessage]:
    """Run the checks with the given BELAY setting and return the messages by ID."""
    with override_settings(BELAY=belay):
        return {str(message.id): message for message in check_belay()}
