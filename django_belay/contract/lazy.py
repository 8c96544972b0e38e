"""Recognize Django's lazy strings, such as the result of ``gettext_lazy()``, without importing Django."""

import sys
from typing import Any


def is_lazy(value: object) -> bool:
    """Return whether a value is a lazy string. A ``Promise`` has the methods of the type that it stands for."""
    promise = getattr(sys.modules.get("django.utils.functional"), "Promise", ())
    return issubclass(type(value), promise) and hasattr(value, "casefold")


def resolve_lazy(value: Any) -> Any:
    """Return a lazy string's text in the active language, and any other value unchanged."""
    return str(value) if is_lazy(value) else value
