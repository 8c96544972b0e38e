"""Find the placeholders in a key that was written as a template. Nothing fills them in."""

import re
from collections.abc import Container

from django_belay.registry import JobDefinition

#: A placeholder such as ``{order_id}``, ``{order.id:05}`` or ``%(order_id)s``.
_PLACEHOLDER = re.compile(r"\{\s*(\w+)(?:[.\[:!=|][^{}]*)?\s*\}|%\((\w+)\)")


def list_parameters(definition: JobDefinition) -> set[str]:
    """Return the names of a job's parameters, as its function and its input have them."""
    return {*definition.codec.parameters, *definition.codec.call_signature.parameters}


def has_placeholder(key: str) -> bool:
    return _PLACEHOLDER.search(key) is not None


def find_placeholders(key: str, parameters: Container[str]) -> dict[str, str]:
    """Return the placeholders that name one of the parameters, each with that name."""
    found = {match[0]: match[1] or match[2] for match in _PLACEHOLDER.finditer(key)}
    return {placeholder: name for placeholder, name in found.items() if name in parameters}
