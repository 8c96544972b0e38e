"""Decorators that declare how a storage operation behaves when it is sent to another process.

The journal's RPC derives its allow-list, its client and its resend rules from them. A method of the storage
protocol that has none is a write that is not repeatable.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any


@dataclass(frozen=True, slots=True, kw_only=True)
class Declaration:
    """A decorator that attaches itself to a method. Create one with :func:`read` or :func:`write`."""

    is_local: bool = False
    is_read_only: bool = False
    is_repeatable: bool = False

    def __call__[F: Callable[..., Any]](self, method: F) -> F:
        vars(method)["declaration"] = self
        return method


def read() -> Declaration:
    """Declare an operation that changes nothing. It is executed again if the request is resent."""
    return Declaration(is_read_only=True, is_repeatable=True)


def write(*, repeatable: bool = False) -> Declaration:
    """Declare an operation that changes the store.

    Args:
        repeatable: Whether it is safe to execute twice, because it detects its earlier effects or acts only on
            the current state. Otherwise its response is stored with its changes, to answer a resent request.
    """
    return Declaration(is_repeatable=repeatable)


#: Declares a method that is never sent. It runs in the caller's process, where it may call other operations.
local = Declaration(is_local=True)


def get_declaration(method: object) -> Declaration | None:
    declaration = getattr(method, "declaration", None)
    return declaration if isinstance(declaration, Declaration) else None
