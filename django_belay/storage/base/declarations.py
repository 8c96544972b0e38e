"""Decorators that declare how a storage operation behaves when it is sent to another process.

The journal's RPC derives its allow-list, its client and its resend rules from them. A method of the storage
protocol that has none is a write that is not repeatable.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final, TypeVar

F = TypeVar("F", bound=Callable[..., Any])

#: The ``fallback`` of an operation that has none. ``None`` is a valid result.
NO_FALLBACK: Final = object()


@dataclass(frozen=True, slots=True, kw_only=True)
class Declaration:
    """A decorator that attaches itself to a method. Create one with :func:`read` or :func:`write`."""

    is_local: bool = False
    is_read_only: bool = False
    is_repeatable: bool = False
    wire_name: str | None = None
    added: tuple[str, str] | None = None
    fallback: object = NO_FALLBACK

    def __call__(self, method: F) -> F:
        vars(method)["declaration"] = self
        return method


def read(*, wire_name: str | None = None, fallback: object = NO_FALLBACK) -> Declaration:
    """Declare an operation that changes nothing. It is executed again if the request is resent.

    The arguments are those of :func:`write`.
    """
    return Declaration(is_read_only=True, is_repeatable=True, wire_name=wire_name, fallback=fallback)


def write(
    *,
    repeatable: bool = False,
    wire_name: str | None = None,
    added: tuple[str, str] | None = None,
    fallback: object = NO_FALLBACK,
) -> Declaration:
    """Declare an operation that changes the store.

    Args:
        repeatable: Whether it is safe to execute twice, because it detects its earlier effects or acts only on
            the current state. Otherwise its response is stored with its changes, to answer a resent request.
        wire_name: The name that released versions know, if the method has been renamed.
        added: A keyword-only parameter that was added after a release, and the wire name of the calls that
            use it. If it is ``None`` or empty it isn't sent, so an older journal owner still accepts the call.
        fallback: The result to return if the journal's owner is too old to know the operation.
    """
    return Declaration(is_repeatable=repeatable, wire_name=wire_name, added=added, fallback=fallback)


#: Declares a method that is never sent. It runs in the caller's process, where it may call other operations.
local = Declaration(is_local=True)


def get_declaration(method: object) -> Declaration | None:
    declaration = getattr(method, "declaration", None)
    return declaration if isinstance(declaration, Declaration) else None
