"""Tell the values that a job gave to a new model instance from those that someone else has saved in its row.

A replay that refreshes the instance finds the job's own later value, which is not newer data::

    create(order)
    order.refresh_from_db()      # A replay finds "shipped".
    advance(order, "reserved")   # It must restore "reserved" all the same.
    advance(order, "shipped")

Once a step has set a field of a saved instance, each call therefore records the hash of the field's next value, whether
the step or the job's code gave it. If the job saves a value that no record has, the hash is stored in a signal when the
run ends. What a replay does with such a value depends on what saved it:

- The job's code, which saves it again. The replay restores the earlier value until then.
- A failed call that received the instance. The replay restores the earlier value, and puts the row's back before the
  call runs again, so that the step sees how far it got.
- A step that didn't receive the instance. A replay can't repeat that, so it keeps the row's value and warns.
"""

import math
from collections import defaultdict
from collections.abc import Collection, Iterator
from typing import Any, Final, NamedTuple
from weakref import WeakValueDictionary

from django_belay.engine.durable.arguments import change_tracking, model_fields
from django_belay.engine.durable.arguments.field_records import CallRecord, FieldRecords
from django_belay.engine.durable.arguments.fingerprints import fingerprint
from django_belay.engine.durable.arguments.model_fields import hash_field, hash_stored, is_equal, read_field
from django_belay.engine.durable.arguments.restoration import Followed
from django_belay.engine.durable.arguments.unlisted_values import EarlierValues, Place
from django_belay.engine.durable.history.divergences import Divergences
from django_belay.engine.hooks import DjangoValues
from django_belay.exceptions import StepMismatch
from django_belay.records.instance_fields import OMITTED, FieldKey, InstanceFields, decode_given

_CURE: Final = "Pass every step the primary key instead of the instance, and read the row only inside steps."
#: Precedes the hash of a value that a replay can't repeat. Alone, it stands for the result of an expression.
_DOUBTFUL: Final = "?"
#: The position of a value that no finished call has recorded.
_UNFINISHED: Final = math.inf


class Replayed(NamedTuple):
    """A field that a replayed call set.

    Attributes:
        value: The recorded value.
        places: How the records of earlier releases may refer to the instance.
        attributes: The attributes that track the instance's changes, as the call recorded them.
    """

    call: str
    instance: Any
    followed: Followed
    name: str
    value: object
    places: list[Place]
    attributes: list[str]


class _Displaced(NamedTuple):
    """The row's value of a field that a replay has restored, and the position of the record that gives it."""

    field: Replayed
    value: object
    position: float


class GivenValues:
    """The values that all runs of a job have given. The history is read only if a field may hold newer data."""

    def __init__(self, records: FieldRecords, divergences: Divergences, django: DjangoValues) -> None:
        self._records, self._divergences, self._django = records, divergences, django
        # The hash of the value that this run last saved in each field.
        self._saved: dict[FieldKey, str] = {}
        self._rows: WeakValueDictionary[object, Followed] = WeakValueDictionary()
        self._displaced: defaultdict[tuple[str, int], dict[str, _Displaced]] = defaultdict(dict)
        self._first_loss: str | None = None
        self._cached_index: _Index | None = None

    def hash_changes(self, instance: Any, followed: Followed, names: Collection[str]) -> dict[FieldKey, str]:
        """Hash the fields that differ from ``followed.last``, except for secrets and those that have held newer data."""
        hashes = {}
        for name in names:
            value = read_field(instance, name, self._django)
            is_hidden = value is OMITTED or model_fields.is_secret(instance, name, value)
            if not (is_hidden or name in followed.newer or is_equal(value, followed.last[name])):
                is_expression = self._django.is_query_part(value)
                hashed = _DOUBTFUL if is_expression else hash_stored(instance, name, value, self._django)
                hashes[*followed.origin, name] = hashed
        return hashes

    def note_row(self, instance: Any, followed: Followed) -> None:
        """Recognize other instances of this row from now on."""
        if not instance._state.adding:
            self._rows[_get_row_key(instance)] = followed

    def note_replay(self, call: str, instance: Any, followed: Followed) -> None:
        """Note that a replay has reached a call that received an instance."""
        self.note_row(instance, followed)
        displaced = self._displaced.get(followed.origin, {})
        for name in [name for name, one in displaced.items() if one.position <= self._index.positions[call]]:
            del displaced[name]

    def note_saved(
        self, instance: Any, followed: Followed | None, fields: Collection[str] | None, *, is_in_step: bool
    ) -> None:
        """Note a save of any model instance. It may be another instance of a followed one's row."""
        owner = followed or (self._rows.get(_get_row_key(instance)) if self._rows else None)
        if owner is None:
            return
        names = [name for name in owner.last if model_fields.is_among(name, fields)]
        is_repeated = followed and (followed.calls or not is_in_step)
        for key, hashed in self.hash_changes(instance, owner, names).items():
            self._saved[key] = hashed if is_repeated else _DOUBTFUL + hashed.removeprefix(_DOUBTFUL)
        for name in model_fields.get_names(instance._meta).automatic if followed else ():
            if model_fields.is_among(name, fields):
                owner.known[name] = read_field(instance, name, self._django)

    def is_given(self, field: Replayed, row: Any) -> bool:
        """Return whether the job gave a field the row's value after the replayed call. This blocks."""
        call, instance, followed, name, value, places, _ = field
        index, key, start = self._index, (*followed.origin, name), self._index.positions[call]

        def hashes(one: object) -> set[str]:
            return {hash_field(row, name, one), hash_stored(row, name, one, self._django)}

        stored = hash_stored(row, name, read_field(row, name, self._django), self._django)
        earlier = index.earlier.list_given(start, name, value, places, hashes)
        positions = [
            *index.list_positions(key, stored, start),
            *(at for at, one in earlier if stored in hashes(one)),
        ]
        if positions:
            displaced = _Displaced(field, self._django.unwrap_file(vars(row)[name]), min(positions))
            self._displaced[followed.origin][name] = displaced
            return True
        doubtful = index.earlier.list_doubtful(start, name, fingerprint(instance), places)
        self._note_loss(
            field,
            may_be_own=any(index.list_positions(key, mark, start) for mark in (_DOUBTFUL, _DOUBTFUL + stored))
            or any(stored in hashes(one) for one in doubtful)
            or self._records.may_be_incomplete,
        )
        return False

    def prepare_call(self, followed: Followed) -> None:
        """Before a step runs, put back the values that a failed call has saved."""
        for one in list(self._displaced.get(followed.origin, {}).values()):
            if one.position == _UNFINISHED:
                self._put_back(one)

    def prepare_save(self, followed: Followed, fields: Collection[str] | None) -> None:
        """Keep a save outside steps, which each replay repeats, from taking the row back to a restored value."""
        for name, one in list(self._displaced.get(followed.origin, {}).items()):
            is_automatic = name in model_fields.get_names(one.field.instance._meta).automatic
            if model_fields.is_among(name, fields) and not is_automatic and self._put_back(one):
                self._note_loss(one.field, may_be_own=True)

    def _put_back(self, displaced: _Displaced) -> bool:
        """Give a field the row's value, unless the job's code has assigned it since it was restored."""
        _, instance, followed, name, _, _, attributes = displaced.field
        del self._displaced[followed.origin][name]
        if not is_equal(read_field(instance, name, self._django), followed.known.get(name)):
            return False
        model_fields.set_field(instance, name, displaced.value)
        model_fields.update_related([instance], {name})
        if attributes:
            change_tracking.reset(instance, attributes, {}, self._django)
        return True

    @property
    def _index(self) -> _Index:
        """The values that earlier runs gave. This blocks."""
        if self._cached_index is None:
            unrecorded = self._records.read_unrecorded()
            self._cached_index = _Index(self._records.iter_calls(), unrecorded)
        return self._cached_index

    def _note_loss(self, field: Replayed, *, may_be_own: bool) -> None:
        """Note that a replay has kept the row's value instead of a step's. Warn if that may be the job's own."""
        problem = (
            f"Step {field.call!r} set the field {field.name!r} of a new model instance, but a replay kept another "
            "value from its row. The job's code may therefore have seen another value than in its first run."
        )
        self._first_loss = self._first_loss or problem
        if may_be_own:
            self._divergences.warn(problem, _CURE)

    def end(self, error: BaseException | None) -> None:
        """Explain a difference that a kept value may have caused, and store what the next run needs. This blocks."""
        if self._first_loss and (isinstance(error, StepMismatch) or self._divergences.found):
            self._divergences.warn(self._first_loss, _CURE)
        if error is not None and (unrecorded := self._find_unrecorded()):
            earlier = self._cached_index.unrecorded if self._cached_index else {}
            self._records.write_unrecorded(earlier | unrecorded)  # It is replaced, so keep its other fields.

    def _find_unrecorded(self) -> dict[FieldKey, str]:
        """Return the hashes of the values that this run saved last, and that no call's record has."""
        pending, unrecorded = dict(self._saved), {}
        for record in self._records.iter_calls(backwards=True) if pending else ():
            for key, hashed in decode_given(record.fields.given or {}):
                # Only the latest record counts: a field can return to an earlier value.
                if key in pending and pending.pop(key) != hashed:
                    unrecorded[key] = self._saved[key]
            if not pending:
                break
        return unrecorded | pending


def _get_row_key(instance: Any) -> object:
    return instance._meta.concrete_model, fingerprint(instance.pk)


class _Index:
    """The positions of the records that give each value.

    Attributes:
        positions: The position of each call's last record.
        earlier: The values in the records that have no ``given``.
    """

    def __init__(self, records: Iterator[CallRecord], unrecorded: InstanceFields | None) -> None:
        self.positions: defaultdict[str, int] = defaultdict(int)
        self.earlier = EarlierValues()
        self.unrecorded = dict(decode_given(unrecorded.given or {})) if unrecorded else {}
        self._given: defaultdict[tuple[FieldKey, str], list[float]] = defaultdict(list)
        for number, (call, header, fields, is_finished) in enumerate(records):
            self.positions[call] = number
            position = number if is_finished else _UNFINISHED
            if fields.given is None:
                self.earlier.add(position, header, fields)
            self._add(position, fields)
        if unrecorded:
            self._add(_UNFINISHED, unrecorded)

    def _add(self, position: float, fields: InstanceFields) -> None:
        for entry in decode_given(fields.given or {}):
            self._given[entry].append(position)

    def list_positions(self, key: FieldKey, hashed: str, after: int) -> list[float]:
        return [position for position in self._given.get((key, hashed), ()) if position > after]
