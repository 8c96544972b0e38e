"""The sets that a ``@step`` returns. Every process iterates over them in the same order.

The order of a built-in set of strings depends on the process's hash seed, so a job that resumed elsewhere would make the
calls of its loop in another order.
"""

from collections.abc import Iterable, Iterator
from typing import Any, Self


def _in_order(items: Iterable[Any]) -> Iterator[Any]:
    """Return items in the order in which ``contract.json_encoding`` stores them."""
    return iter(sorted(items, key=repr))


def _format(items: Iterable[Any]) -> str:
    return "{" + ", ".join(map(repr, items)) + "}"


class StableSet(set[Any]):
    __slots__ = ()

    def __iter__(self) -> Iterator[Any]:
        return _in_order(super().__iter__())

    def __repr__(self) -> str:
        return _format(self) if self else "set()"

    def copy(self) -> Self:
        return type(self)(self)

    def pop(self) -> Any:
        if not self:
            return super().pop()
        item = min(super().__iter__(), key=repr)
        self.remove(item)
        return item


class StableFrozenSet(frozenset[Any]):
    __slots__ = ()

    def __iter__(self) -> Iterator[Any]:
        return _in_order(super().__iter__())

    def __repr__(self) -> str:
        return f"frozenset({_format(self) if self else ''})"

    def copy(self) -> Self:
        return self
