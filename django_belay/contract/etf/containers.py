"""Builders that collect the elements of Erlang lists, tuples and maps during decoding."""

from __future__ import annotations

from typing import Any, Final

from django_belay.contract.etf.scalars import ATOM_TAGS, EtfError, ScalarReader, Tag
from django_belay.contract.etf.structs import format_struct

_KEY_KINDS: Final[dict[int, str]] = {
    **dict.fromkeys(ATOM_TAGS, "atom"),
    **dict.fromkeys((Tag.BINARY, Tag.BIT_BINARY), "text"),
    **dict.fromkeys((Tag.SMALL_INTEGER, Tag.INTEGER, Tag.SMALL_BIG, Tag.LARGE_BIG), "integer"),
}
_ATOM_NAMES: Final[dict[bool | None, str]] = {None: "nil", True: "true", False: "false"}
_NO_KEY: Final = object()
# Below 640 digits, the lowest limit that Python can be configured to put on str(int).
_MAX_KEY_BITS = 2_100


class Container:
    """A partially decoded Erlang container. ``tag`` is the tag of the element currently being read."""

    __slots__ = ("remaining", "tag")

    def __init__(self, remaining: int) -> None:
        self.remaining = remaining
        self.tag = 0

    def add(self, value: Any, reader: ScalarReader) -> bool:
        """Add the next element and return whether the container is complete."""
        raise NotImplementedError

    def value(self) -> Any:
        """Return the completed container as a JSON value."""
        raise NotImplementedError


class Tuple(Container):
    """An Erlang tuple, decoded as a JSON array."""

    __slots__ = ("_items",)

    def __init__(self, remaining: int) -> None:
        super().__init__(remaining)
        self._items: list[Any] = []

    def add(self, value: Any, reader: ScalarReader) -> bool:
        self._items.append(value)
        self.remaining -= 1
        return not self.remaining

    def value(self) -> list[Any]:
        return self._items


class ProperList(Tuple):
    """An Erlang list. Its elements are followed by a tail, which is usually the empty list."""

    __slots__ = ("_improper",)

    def __init__(self, remaining: int) -> None:
        super().__init__(remaining)
        self._improper = False

    def add(self, value: Any, reader: ScalarReader) -> bool:
        self._items.append(value)
        self.remaining -= 1
        return not self.remaining and (self._improper or self._read_tail(reader))

    def _read_tail(self, reader: ScalarReader) -> bool:
        tag = reader.peek_tag()
        if tag in (Tag.NIL, Tag.STRING):
            self._items += reader.read_scalar(reader.read_tag())
            return True
        if tag == Tag.LIST:
            reader.read_tag()
            self.remaining = reader.read_count(terms_each=1)
            return False
        reader.mark_unsupported("an improper list")
        self._improper = True
        self.remaining = 1
        return False


class Map(Container):
    """An Erlang map, decoded as a JSON object from alternating keys and values."""

    __slots__ = ("_key", "_kinds", "_members", "_struct")

    def __init__(self, remaining: int) -> None:
        super().__init__(remaining)
        self._key: Any = None  # The key whose value is read next.
        self._kinds: dict[str, str] = {}
        self._members: dict[str, Any] = {}
        self._struct = False

    def add(self, value: Any, reader: ScalarReader) -> bool:
        self.remaining -= 1
        if self._key is None:
            self._key = self._take_key(value, reader)
            return False
        if self._key is not _NO_KEY:
            self._members[self._key] = value
            if self._key == "__struct__" and self._kinds[self._key] == "atom":
                self._struct = self.tag in ATOM_TAGS
        self._key = None
        return not self.remaining

    def _take_key(self, value: Any, reader: ScalarReader) -> Any:
        kind = _KEY_KINDS.get(self.tag)
        if kind is None:
            reader.mark_unsupported("a map key that is not text, an atom or an integer")
            return _NO_KEY
        text = _key_text(kind, value, reader)
        if text is None:
            return _NO_KEY
        if self._kinds.setdefault(text, kind) != kind:
            reader.mark_unsupported("two map keys whose text is the same")
        elif text in self._members:
            raise EtfError("an Erlang map contains a duplicate key")
        return text

    def value(self) -> Any:
        text = format_struct(self._members) if self._struct else None
        return self._members if text is None else text


def _key_text(kind: str, value: Any, reader: ScalarReader) -> str | None:
    if kind == "atom":
        return value if isinstance(value, str) else _ATOM_NAMES[value]
    if kind == "integer" and value is not None:
        if value.bit_length() > _MAX_KEY_BITS:
            reader.mark_unsupported(f"a map key that is an integer of {value.bit_length():,} bits")
            return None
        return str(value)
    return value if isinstance(value, str) else None
