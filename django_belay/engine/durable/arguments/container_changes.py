"""Record what a step does to the lists, dictionaries, sets and dataclasses in its arguments, and do it again.

Each changed container gets a *patch*, which starts with its *path*: the parameter, and the way to the container at the
time of the call. A part of that way is an index, a field's name, or the fingerprint of a key or of a set's member.
Suppose that ``pack(todo, box)`` runs ``box["items"].append(todo.pop())``, and that ``todo`` has three orders::

    [["todo"], "list", 2, 3, []]                                      # todo[2:3] = []
    [["box", "<items>"], "list", 0, 0, [["at", ["todo", 2]]]]         # box["items"][0:0] = [todo[2]]

An item that the arguments already held is stored as its path, so it keeps its identity and can be of any type. A new
item must be plain data. It is stored as itself if it is a JSON scalar, and otherwise as a tag and its contents.
"""

from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Mapping
from enum import Enum
from functools import cached_property, partial
from typing import Any, Final

from django_belay.contract import envelope
from django_belay.contract.job import JSON
from django_belay.contract.lazy import is_lazy
from django_belay.engine.durable.arguments.argument_changes import Argument, Snapshot, is_same_item
from django_belay.engine.durable.arguments.contents import JSON_SCALARS, SCALARS, is_array, read_items
from django_belay.engine.durable.arguments.fingerprints import fingerprint, is_read_only_mapping
from django_belay.engine.durable.arguments.job_changes import JobChanges
from django_belay.records.stable_sets import StableFrozenSet, StableSet
from django_belay.records.value_types import describe_types, restore_types

_NEW: Final = {cls.__name__: cls for cls in (list, tuple, set, frozenset, dict, StableSet, StableFrozenSet)}


class Unrepeatable(Exception):
    """A change can't be stored, or doesn't fit the arguments of this run."""


def _get_kind(container: object) -> str:
    cls = type(container)
    if issubclass(cls, dict) or is_read_only_mapping(container):
        return "dict"
    if issubclass(cls, set | frozenset):
        return "set"
    return "list" if issubclass(cls, list | tuple | deque) else "fields"


def _index_snapshots(arguments: Mapping[str, Argument]) -> dict[int, Snapshot]:
    snapshots = (snapshot for argument in arguments.values() for snapshot in argument.containers)
    return {id(snapshot.value): snapshot for snapshot in snapshots if not is_array(snapshot.value)}


def _count_common(first: list[Any], second: list[Any]) -> int:
    pairs = enumerate(zip(first, second, strict=False))
    return next((index for index, pair in pairs if not is_same_item(*pair)), min(len(first), len(second)))


def _differs(before: dict[Any, Any], now: dict[Any, Any]) -> bool:
    return list(now) != list(before) or not all(map(is_same_item, now.values(), before.values(), strict=True))


def _has_change(now: list[Any], before: list[Any], after: list[Any]) -> bool:
    """Return whether a patch adds or removes items, and other code has done all of that to the list already."""
    has, had, gets = (Counter(map(fingerprint, items)) for items in (now, before, after))
    return had != gets and gets - had <= has - had and had - gets <= had - has


class Recorder:
    """Builds the patches of a call whose function has ended.

    Attributes:
        changed: The container of each patch.
        covered: The IDs of the containers that are unchanged or have a patch.
        lost: The parameter and the container of each change that can't be stored.
    """

    def __init__(self, arguments: Mapping[str, Argument], max_bytes: int) -> None:
        self._arguments, self._snapshots = arguments, _index_snapshots(arguments)
        self._made: dict[int, int] = {}  # The number of each new container, which two items may share.
        self.patches: list[JSON] = []
        self.changed: list[object] = []
        self.covered: set[int] = set()
        self.lost: list[tuple[str, object]] = []
        for key, snapshot in self._snapshots.items():
            now, before = read_items(snapshot.value) or {}, snapshot.contents
            # The step can't have changed a proxy through this argument.
            if _differs(before, now) and not is_read_only_mapping(snapshot.value):
                made = len(self._made)
                try:
                    patch = [
                        self._locate(snapshot.value),
                        _get_kind(snapshot.value),
                        *self._compare(snapshot, now),
                    ]
                    data, patch = envelope.encode_and_decode(patch, limit=max_bytes)
                except Exception:
                    self._made = dict(list(self._made.items())[:made])
                    self.lost.append((self._places[key][0], snapshot.value))
                    continue
                max_bytes -= len(data)
                self.patches.append(patch)
                self.changed.append(snapshot.value)
            self.covered.add(key)

    @cached_property
    def _places(self) -> dict[int, tuple[str, Snapshot | None, object]]:
        """The parameter, the container and the key of each object that the arguments held, by its ID."""
        places: dict[int, tuple[str, Snapshot | None, object]] = {}
        for parameter, argument in self._arguments.items():
            places.setdefault(id(argument.value), (parameter, None, None))
            for snapshot in argument.containers:
                for key, item in snapshot.contents.items():
                    if type(item) not in SCALARS:
                        places.setdefault(id(item), (parameter, snapshot, key))
        return places

    def _locate(self, item: object) -> list[JSON]:
        parameter, holder, key = self._places[id(item)]
        if holder is None:
            return [parameter]
        kind = _get_kind(holder.value)
        if kind in ("dict", "set"):
            key = fingerprint(key if kind == "dict" else item)
        return [*self._locate(holder.value), key]

    def _compare(self, snapshot: Snapshot, now: dict[Any, Any]) -> list[JSON]:
        before, kind = snapshot.contents, _get_kind(snapshot.value)
        if kind == "list":
            old, new = list(before.values()), list(now.values())
            start = _count_common(old, new)
            kept = _count_common(old[start:][::-1], new[start:][::-1])
            return [start, len(old) - kept, list(map(self._encode, new[start : len(new) - kept]))]
        if kind == "set":
            members = set(before.values())
            removed = list(map(fingerprint, members.difference(now.values())))
            return [removed, [self._encode(item) for item in now.values() if item not in members]]
        # From the first key that is new or out of order, each is inserted again.
        keys, stayed = iter(before), set()
        for key in now:
            if key not in keys:
                break
            stayed.add(key)
        changed = [key for key in now if key not in stayed or not is_same_item(now[key], before[key])]
        if kind == "fields":
            return [[[name, self._encode(now[name])] for name in changed]]
        pairs = [
            [["key", fingerprint(key)] if key in before else self._encode(key), self._encode(now[key])]
            for key in changed
        ]
        return [[fingerprint(key) for key in before if key not in stayed], pairs]

    def _encode(self, item: Any) -> Any:
        cls = type(item)
        # A choice or a translation is equal to its text. Another subclass, such as SafeString, may act differently.
        if cls in JSON_SCALARS or (issubclass(cls, Enum) and issubclass(cls, str | int)):
            return item
        if id(item) in self._places:
            return ["at", self._locate(item)]
        if id(item) in self._made:
            return ["again", self._made[id(item)]]
        if cls in _NEW.values():
            parts = [part for pair in item.items() for part in pair] if cls is dict else item
            encoded = [cls.__name__, list(map(self._encode, parts))]
            self._made[id(item)] = len(self._made)
            return encoded
        if is_lazy(item):
            return item
        if isinstance(types := describe_types(item), str):
            return [types, item]
        raise Unrepeatable


class Patcher:
    """Applies the patches of a call that is replayed.

    Attributes:
        patched: By the index of each patch, its container, and whether the patch made a difference.
    """

    def __init__(
        self, arguments: Mapping[str, Argument], job_changes: JobChanges | None, began_at: int
    ) -> None:
        self._arguments, self._snapshots = arguments, _index_snapshots(arguments)
        self._job_changes, self._began_at = job_changes, began_at
        self._made: list[object] = []
        self.patched: dict[int, tuple[object, bool]] = {}
        self._keys: dict[int, dict[str, list[object]]] = {}

    def apply(self, patches: list[JSON]) -> str | None:
        """Make the changes. If one doesn't fit the arguments, return its parameter."""
        for index, (path, kind, *patch) in enumerate(patches):
            try:
                if path[0] in self._arguments:  # Otherwise the step now ignores it.
                    snapshot = self._snapshots[id(self._find(path))]
                    if _get_kind(snapshot.value) != kind:
                        raise Unrepeatable
                    before = read_items(snapshot.value) or {}
                    self._patchers[kind](self, snapshot, *patch)
                    self.patched[index] = snapshot.value, _differs(before, read_items(snapshot.value) or {})
                    if self._job_changes:
                        self._job_changes.note_patched(snapshot.value)
            except Exception:
                return str(path[0])
        return None

    def _list_changed_by_job(self, snapshot: Snapshot) -> set[Any]:
        return self._job_changes.list_since(snapshot, self._began_at) if self._job_changes else set()

    def _find(self, path: list[Any]) -> object:
        item = self._arguments[path[0]].value
        for part in path[1:]:
            snapshot, kind = self._snapshots[id(item)], _get_kind(item)
            key = self._find_key(snapshot, part) if kind in ("dict", "set") else part
            item = key if kind == "set" else snapshot.contents[key]
        return item

    def _find_key(self, snapshot: Snapshot, digest: str) -> object:
        """Return a dictionary's key or a set's member. Objects that are not data can't be told apart."""
        if id(snapshot.value) not in self._keys:
            keys = self._keys[id(snapshot.value)] = defaultdict(list)
            for key in (
                snapshot.contents.values() if _get_kind(snapshot.value) == "set" else snapshot.contents
            ):
                keys[fingerprint(key)].append(key)
        [key] = self._keys[id(snapshot.value)][digest]
        return key

    def _decode(self, data: JSON) -> Any:
        if not isinstance(data, list):
            return data
        tag, content = data
        if tag == "at":
            return self._find(content)
        if tag == "again":
            return self._made[content]
        if tag not in _NEW:
            return restore_types(content, tag)
        parts = list(map(self._decode, content))
        self._made.append(_NEW[tag](zip(parts[::2], parts[1::2], strict=True) if tag == "dict" else parts))
        return self._made[-1]

    def _patch_list(self, snapshot: Snapshot, start: int, stop: int, items: list[JSON]) -> None:
        """Concurrent steps that append to one list each record the items that the others had added so far."""
        before, now = list(snapshot.contents.values()), list(snapshot.value)
        after = [*before[:start], *map(self._decode, items), *before[stop:]]
        base: Any = deque if isinstance(snapshot.value, deque) else list
        if len(now) == len(before) == _count_common(now, before):
            base.clear(snapshot.value)
            base.extend(snapshot.value, after)
            return
        common = min(len(now), len(after))
        has_only_grown = start == len(before) <= len(now)
        if has_only_grown and fingerprint(now[:common]) == fingerprint(after[:common]):
            base.extend(snapshot.value, after[common:])
        elif not _has_change(now, before, after):
            raise Unrepeatable

    def _patch_set(self, snapshot: Snapshot, removed: list[str], added: list[JSON]) -> None:
        kept = self._list_changed_by_job(snapshot)
        set.difference_update(snapshot.value, set(map(partial(self._find_key, snapshot), removed)) - kept)
        set.update(snapshot.value, (one for one in map(self._decode, added) if one not in kept))

    def _patch_dict(self, snapshot: Snapshot, removed: list[str], pairs: list[JSON]) -> None:
        # A subclass's own methods may convert the items, which were read without them.
        base: Any = OrderedDict if isinstance(snapshot.value, OrderedDict) else dict
        kept = self._list_changed_by_job(snapshot)
        for key in set(map(partial(self._find_key, snapshot), removed)) - kept:
            base.pop(snapshot.value, key, None)
        for key, item in pairs:
            is_known = isinstance(key, list) and key[0] == "key"
            found = self._find_key(snapshot, key[1]) if is_known else self._decode(key)
            value = self._decode(item)  # A later item may refer to it.
            if found not in kept:
                base.__setitem__(snapshot.value, found, value)

    def _patch_fields(self, snapshot: Snapshot, pairs: list[JSON]) -> None:
        kept = self._list_changed_by_job(snapshot)
        for name, item in pairs:
            value = self._decode(item)
            if name not in kept:
                setattr(snapshot.value, name, value)

    _patchers: Final[dict[str, Callable[..., None]]] = {
        "list": _patch_list,
        "set": _patch_set,
        "dict": _patch_dict,
        "fields": _patch_fields,
    }
