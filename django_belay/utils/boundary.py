"""Stand in for a module that only some processes need."""

import datetime
import time
import uuid
from collections.abc import Callable
from types import ModuleType
from typing import Any


class Boundary:
    """A proxy for the module that ``load`` imports. It calls ``load`` when an attribute is first read.

    ``docs/internals/architecture.md`` lists the boundaries. Give type checkers the module itself, under the same name.
    """

    __slots__ = ("__dict__", "_load")

    def __init__(self, load: Callable[[], ModuleType]) -> None:
        self._load = load

    def __getattr__(self, name: str) -> Any:
        # Tools that examine every global, such as doctest, must not load the module.
        if name.startswith("_"):
            raise AttributeError(name)
        module = self._load()
        # A project's own filter can make the module's imports lazy. Reading them from the module resolves them.
        for imported in list(vars(module)):
            getattr(module, imported)
        self.__dict__ = vars(module)  # Later reads do not get here.
        return getattr(module, name)


class Real:
    """The values that tests replace, for the constants and defaults of modules that are loaded at a boundary.

    Such a module may be imported during a test in which freezegun has replaced them. freezegun later restores the
    module's variables, but not the contents of a set or a dictionary. It never replaces the attributes of a class.
    """

    date = datetime.date
    datetime = datetime.datetime
    monotonic = time.monotonic
    uuid4 = uuid.uuid4  # Projects' tests often patch it.
