"""Convert Pydantic 2 models to and from JSON.

Pydantic is optional, so it is imported only once one of its classes is in use. Its error messages can contain
values, so they are neither quoted nor chained.
"""

import dataclasses
from collections import deque
from collections.abc import Callable, Mapping
from functools import lru_cache
from typing import Any

from django_belay.contract.json_size import dump_any_size
from django_belay.contract.json_value import JsonError, dumps, path_part, require_finite_float

_MISSING = object()


def is_model(cls: Any) -> bool:
    """Return whether an object is a Pydantic model class or a Pydantic dataclass."""
    return isinstance(cls, type) and "__pydantic_validator__" in vars(cls)


@lru_cache(maxsize=1024)
def _adapter(annotation: Any) -> Any:
    from pydantic import TypeAdapter

    return TypeAdapter(annotation)


def model_fields(cls: Any) -> dict[str, Any]:
    """Return the ``FieldInfo`` of each field. A class that is not a model has none."""
    return dict(getattr(cls, "__pydantic_fields__", {}))


def model_class(cls: Any) -> Any:
    """Return a model's class without its type arguments."""
    return getattr(cls, "__pydantic_generic_metadata__", {}).get("origin") or getattr(cls, "__origin__", cls)


def load_model(annotation: Any, data: Any) -> Any:
    """Validate JSON data as a model, or raise ``JsonError``."""
    return _validate(annotation, _adapter(annotation).validate_json, dump_any_size(data))


def create_model(annotation: Any, fields: Mapping[str, Any]) -> Any:
    """Validate Python values as the fields of a model, or raise ``JsonError``."""
    aliases = {name: field.validation_alias for name, field in model_fields(annotation).items()}
    data = {
        aliases[name] if isinstance(aliases.get(name), str) else name: item for name, item in fields.items()
    }
    return _validate(annotation, _adapter(annotation).validate_python, data)


def _validate(annotation: Any, validate: Callable[..., Any], data: Any) -> Any:
    from pydantic import VERSION, ValidationError

    if int(VERSION.split(".")[1]) < 11 and VERSION.startswith("2."):
        raise JsonError(f"models require Pydantic 2.11 or later, but {VERSION} is installed")
    try:
        return validate(data, by_alias=True, by_name=True)
    except ValidationError as error:
        problems = error.errors()
        raise JsonError(
            f"not valid for {annotation.__name__} (Pydantic error {problems[0]['type']!r})",
            "".join(map(path_part, problems[0]["loc"])),
            has_unknown_name=any(problem["type"] == "extra_forbidden" for problem in problems),
        ) from None
    except Exception as error:  # A validator can raise anything.
        raise JsonError(f"validating {annotation.__name__} raised {type(error).__name__}") from None


def dump_model(annotation: Any, value: Any, *, exact: bool) -> Any:
    """Return a model as JSON data. Raise ``JsonError`` if Pydantic would omit or mask any of its data.

    With ``exact``, also require that ``load_model()`` restores the value of every field.
    """
    attempts = []
    # Prefer field names. Some models, such as those that override __init__(), accept only their aliases.
    for by_alias in (False, True):
        try:
            data = _adapter(annotation).dump_python(
                value, mode="json", round_trip=True, by_alias=by_alias, warnings=False
            )
        except Exception as error:  # A serializer can raise anything.
            raise JsonError(
                f"serializing {annotation.__name__} raised {type(error).__name__}. "
                "Check that Pydantic can convert it to JSON."
            ) from None
        _normalize(value, data, omit_unset=exact)
        restored = _MISSING
        try:
            restored = load_model(annotation, data)
            _check_restored(value, restored, exact=True)
        except JsonError as error:
            attempts.append((error, data, restored))
        else:
            return data
    failure, data, restored = attempts[0]
    # A masked or excluded field is a more useful error than the failed validation that it causes.
    _check_restored(value, restored, exact=False)
    if exact:
        raise failure
    return data  # API clients often create their response models without validation.


def members(value: Any) -> Mapping[Any, Any] | None:
    """Return the fields or items of a value by name, key or index, or ``None`` if it is not a container."""
    if dataclasses.is_dataclass(type(value)):
        return {field.name: getattr(value, field.name) for field in dataclasses.fields(value) if field.init}
    if is_model(type(value)):
        names = model_fields(type(value))
        return {name: item for name, item in vars(value).items() if name in names} | (value.model_extra or {})
    if isinstance(value, list | tuple | deque):
        return dict(enumerate(value))
    return value if isinstance(value, Mapping) else None


def _normalize(value: Any, data: Any, *, omit_unset: bool) -> None:
    """Sort the sets in a model's JSON data, and remove unset ``None`` fields so that they stay unset."""
    if not isinstance(data, dict | list):
        return
    while getattr(value, "__pydantic_root_model__", False):
        value = value.root
    if isinstance(value, set | frozenset) and isinstance(data, list):
        data.sort(key=dumps)
    items = members(value) or {}
    if isinstance(value, Mapping) and isinstance(data, dict):  # The keys have become strings.
        items = dict(zip(data, value.values(), strict=False))
    stored = members(data) or {}
    for key, item in items.items():
        _normalize(item, stored.get(key), omit_unset=omit_unset)
    if omit_unset and isinstance(data, dict) and hasattr(value, "model_fields_set"):
        for name, field in model_fields(type(value)).items():
            if field.default is None and data.get(name) is None and name not in value.model_fields_set:
                data.pop(name, None)


def _check_restored(value: Any, restored: Any, *, exact: bool) -> None:
    """Raise ``JsonError`` at the first part of a value that was lost or, with ``exact``, changed."""
    if isinstance(value, float) and value != restored:
        require_finite_float(value)
    cls, restored_cls = model_class(type(value)), model_class(type(restored))
    if is_model(cls) or dataclasses.is_dataclass(cls):
        is_truncated = restored is not _MISSING and isinstance(value, restored_cls)
        if cls is not restored_cls and (exact or is_truncated):
            raise JsonError(
                f"this {cls.__name__} would not be read back as that class. Check the field's annotation."
            )
    if isinstance(value, set | frozenset) and value != restored and not exact:
        value = list(value)  # Look for secrets among its items.
    items, restored_items = members(value), members(restored)
    if items is None and value == restored:
        return
    if hasattr(cls, "get_secret_value"):
        raise JsonError(f"a {cls.__name__} would be stored masked. Pass a reference to the secret instead.")
    if exact and (
        items is None or restored_items is None or (len(restored_items) > len(items) and not is_model(cls))
    ):
        raise JsonError(
            "the value would be lost or changed in storage. Check that the field is not excluded, and that "
            "its type, serializers and validators restore it from JSON."
        )
    excluded = {
        name
        for name, field in model_fields(cls).items()
        if field.exclude or getattr(field, "exclude_if", None)
    }
    for key, item in (items or {}).items():
        try:
            _check_restored(item, (restored_items or {}).get(key, _MISSING), exact=exact or key in excluded)
        except JsonError as error:
            error.prepend_path(key if isinstance(key, int) else str(key))
            raise
