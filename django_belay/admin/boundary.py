"""The boundary at which the admin loads its pages, when the first one is requested.

Registering the ``ModelAdmin`` classes, building their URLs and checking them must not use ``pages``.
"""

from __future__ import annotations

from types import ModuleType
from typing import TYPE_CHECKING

from django_belay.utils.boundary import Boundary

__all__ = ["pages"]


def _load() -> ModuleType:
    from . import pages

    return pages


if TYPE_CHECKING:
    from . import pages
else:
    pages = Boundary(_load)
