"""The script prefix, which Django keeps for each context, and the URLs of files, which it caches for the whole process."""

from collections.abc import Callable
from contextvars import Context
from functools import cache, partial
from operator import methodcaller
from typing import Any

from django.conf import LazySettings, settings
from django.core.files.storage import FileSystemStorage
from django.urls import base

_FILE_URLS = ("MEDIA_URL", "STATIC_URL")
#: The values that ``fix_file_urls()`` has cached, by setting, with and without the prefix.
_spellings: dict[str, tuple[str, str]] = {}


class _Prefixes:
    """Django's storage for the script prefix, with a default."""

    def __init__(self, local: Any, get_default: Callable[[], str]) -> None:
        self._local, self._get_default = local, get_default

    @property
    def value(self) -> str:
        return getattr(self._local, "value", None) or self._get_default()

    @value.setter
    def value(self, prefix: str) -> None:
        self._local.value = prefix

    @value.deleter
    def value(self) -> None:
        del self._local.value


@cache
def supply_script_prefix(get_default: Callable[[], str]) -> None:
    """Make ``get_script_prefix()`` call a function wherever no prefix has been set."""
    base._prefixes = _Prefixes(base._prefixes, get_default)  # type: ignore[attr-defined]


def fix_file_urls() -> None:
    """Have Django cache a relative ``MEDIA_URL`` and ``STATIC_URL`` now. They get the prefix of their first reader."""
    for name in _FILE_URLS:
        if name not in vars(settings):
            relative, url = getattr(vars(settings)["_wrapped"], name), Context().run(getattr, settings, name)
            if url != relative:
                _spellings[name] = url, f"/{relative}"


@cache
def vary_file_urls(has_prefix: Callable[[], bool]) -> None:
    """Make the URLs that ``fix_file_urls()`` has cached lack the prefix wherever ``has_prefix()`` is false."""

    def read(name: str, compute: Callable[[Any], Any], owner: Any) -> Any:
        url = vars(owner)[name] if name in vars(owner) else compute(owner)
        # A storage keeps whichever spelling it has read. One that was given an equal URL keeps its own.
        pair = next((pair for pair in _spellings.values() if url is pair[0] or url is pair[1]), None)
        return url if pair is None else pair[0 if has_prefix() else 1]

    def write(owner: Any, url: str) -> None:
        vars(owner)["base_url"] = url

    for name in _FILE_URLS:
        setattr(LazySettings, name, property(partial(read, name, methodcaller("__getattr__", name))))
    base_url = vars(FileSystemStorage)["base_url"]
    FileSystemStorage.base_url = property(partial(read, "base_url", base_url.__get__), write)  # type: ignore[assignment]
