"""Store a reference to a Django form, its initial values and its cleaned data, as JSON."""

from collections.abc import Callable, Mapping
from datetime import time, timedelta
from decimal import Decimal
from typing import Any, Final
from uuid import UUID

from django.apps import apps
from django.db.models import Model, QuerySet
from django.forms import BaseForm, ModelChoiceField
from django.utils.timezone import is_aware

from django_belay.contract import envelope
from django_belay.contract.job import JSON
from django_belay.contract.json_encoding import parse_duration
from django_belay.exceptions import ConfigurationError, InvalidAnswer
from django_belay.parsing import hint_for
from django_belay.utils.boundary import Real

from .timezones import to_project_time


def _deferred_instance(reference: list[Any]) -> Model:
    """Build an instance without a query, so that the result does not depend on whether its row exists."""
    label, database, pk = reference
    model = apps.get_model(label)
    instance: Model = model.from_db(database, [], [])
    instance.pk = pk
    return instance


_DECODERS: Final[dict[type, Callable[[Any], Any]]] = {
    Real.datetime: Real.datetime.fromisoformat,
    Real.date: Real.date.fromisoformat,
    time: time.fromisoformat,
    timedelta: parse_duration,
    Decimal: Decimal,
    UUID: UUID,
    Model: _deferred_instance,
    dict: dict,
}
_TAGS: Final = {f"${cls.__name__}": cls for cls in _DECODERS}


def form_name(form: type[BaseForm]) -> str:
    return f"{form.__module__}.{form.__qualname__}"


def find_form(name: str) -> type[BaseForm]:
    """Return the loaded form class with this name. Stored data never causes an import."""
    classes = [BaseForm]
    while classes:
        cls = classes.pop()
        if form_name(cls) == name:
            return cls
        classes.extend(cls.__subclasses__())
    raise ConfigurationError(
        f"The form {name} is not loaded in this process. Define or import it at the top of the job's module."
    )


def build(
    form: type[BaseForm], initial: Mapping[str, Any], data: Mapping[str, Any] | None = None
) -> BaseForm:
    """Create a form. One that is never prefilled does not have to accept ``initial``."""
    # Without USE_TZ, Django would drop the offset of an aware time and submit the rest as local time.
    values = {
        name: to_project_time(value) if isinstance(value, Real.datetime) and is_aware(value) else value
        for name, value in initial.items()
    }
    return form(data=data, initial=values) if values else form(data=data)


def encode_initial(form: type[BaseForm], initial: Mapping[str, Any]) -> JSON:
    """Return initial values as JSON data. Model choices are stored by key, so showing them needs no row."""
    fields = build(form, initial).fields
    unknown = next((name for name in initial if name not in fields), None)
    if unknown:
        raise ConfigurationError(f"{form.__name__} has no field {unknown!r}. {hint_for(unknown, fields)}")
    values = {
        name: field.prepare_value(value) if isinstance(field := fields[name], ModelChoiceField) else value
        for name, value in initial.items()
    }
    return envelope.decode(envelope.encode(_encode(values)))


def clean(form: type[BaseForm], initial: Mapping[str, Any], data: Mapping[str, Any]) -> JSON:
    """Return a form's cleaned data as JSON data, or raise ``InvalidAnswer``."""
    bound = build(form, initial, data)
    if not bound.is_valid():
        raise InvalidAnswer(bound)
    return envelope.decode(envelope.encode(_encode(bound.cleaned_data)))


def _encode(value: Any) -> Any:
    if isinstance(value, list | tuple | QuerySet):
        return [_encode(item) for item in value]
    if isinstance(value, dict):
        if value.keys() & _TAGS:  # A JSONField's value must not be read as a tag.
            return {"$dict": _encode(list(value.items()))}
        return {key: _encode(item) for key, item in value.items()}
    if isinstance(value, Model):
        return {"$Model": [value._meta.label, value._state.db, _encode(value.pk)]}
    return next(({tag: value} for tag, cls in _TAGS.items() if isinstance(value, cls)), value)


def decode(data: JSON) -> Any:
    """Restore the Python types in a result of ``clean()`` or ``encode_initial()``."""
    if isinstance(data, list):
        return [decode(item) for item in data]
    if not isinstance(data, dict):
        return data
    for tag in data.keys() & _TAGS:
        return _DECODERS[_TAGS[tag]](decode(data[tag]))
    return {key: decode(item) for key, item in data.items()}


def to_plain(data: JSON) -> JSON:
    """Return a result of ``clean()`` without its type tags, for display. A model instance becomes a name."""
    match data:
        case list():
            return [to_plain(item) for item in data]
        case {"$Model": [label, _database, pk]}:
            return f"{label} {to_plain(pk)}"
        case {"$dict": list(items)}:
            return {key: to_plain(item) for key, item in items}
        case dict():
            tags = data.keys() & _TAGS
            return data[tags.pop()] if tags else {key: to_plain(item) for key, item in data.items()}
    return data
