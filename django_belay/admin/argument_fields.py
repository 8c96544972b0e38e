"""Form fields for a job's arguments, chosen by their annotations."""

import json
import types
import typing
from collections.abc import Callable
from contextlib import suppress
from datetime import datetime, time, timedelta
from decimal import Decimal
from enum import Enum, Flag
from inspect import Parameter
from typing import Any, Final
from uuid import UUID

from django import forms
from django.utils.timezone import get_current_timezone
from django.utils.translation import gettext_lazy as _

from django_belay import conf, parsing
from django_belay._api.timezones import to_project_time
from django_belay.contract.job import JSON
from django_belay.contract.json_encoding import encode_enum, format_duration
from django_belay.contract.json_value import JsonError
from django_belay.inputs.scalars import TypeCodec
from django_belay.utils.boundary import Real
from django_belay.utils.masking import is_secret_name, mask_secrets

from .actions.forms import JSONTextField
from .typed_fields import ParsedField

#: The cleaned value of an argument that keeps its default. It is left out of the input.
OMITTED: Final = object()
TIME_HELP: Final = _("A date and time such as 2026-05-01 14:30, or a delay such as 2h.")


def parse_time(text: str) -> datetime:
    """Parse an absolute or relative time in the current time zone."""
    return parsing.parse_timestamp(text, now=conf.clock().now(), zone=get_current_timezone())


#: For each type that is not entered as JSON, a function from its text to JSON, and a hint.
_TEXT_TYPES: Final[dict[Any, tuple[Callable[[str], JSON], Any]]] = {
    str: (parsing.clean, ""),
    int: (parsing.parse_integer, _("A whole number.")),
    float: (lambda text: float(parsing.parse_number(text)), _("A number.")),
    Decimal: (lambda text: str(parsing.parse_number(text)), _("A number.")),
    Real.datetime: (lambda text: to_project_time(parse_time(text)).isoformat(), TIME_HELP),
    Real.date: (parsing.clean, _("A date such as 2026-05-01.")),
    time: (parsing.clean, _("A time such as 14:30.")),
    timedelta: (
        lambda text: format_duration(parsing.parse_duration(text, unit=None)),
        _("A duration such as 90s, 5m or 7d."),
    ),
    UUID: (parsing.clean, _("A UUID.")),
}


class ArgumentField(ParsedField):
    """A field whose cleaned value is an argument as JSON, or ``OMITTED``. It starts with the default value."""

    def __init__(self, parameter: Parameter, codec: TypeCodec, *, is_sensitive: bool = False) -> None:
        annotation, is_nullable = _unwrap(parameter.annotation)
        self.codec, self.blank = codec, OMITTED
        widget: forms.Widget = forms.TextInput(attrs={"class": "vTextField"})
        parse: Callable[[str], JSON] = parsing.parse_json
        hint, is_secret = "", is_sensitive or is_secret_name(parameter.name)
        if choices := _list_choices(annotation):
            widget, is_secret = forms.Select(choices=[("", "—"), *choices]), False
        elif isinstance(annotation, type) and annotation in _TEXT_TYPES:
            parse, hint = _TEXT_TYPES[annotation]
            if is_secret := is_secret and annotation is str:
                widget = forms.PasswordInput({**widget.attrs, "autocomplete": "off"}, render_value=True)
        else:
            widget = JSONTextField.widget
            hint = _("JSON for %(type)s. Put strings in double quotes.") % {"type": codec.name}
        initial = "" if is_secret else _format_default(parameter, codec, as_json=parse is parsing.parse_json)
        is_required = parameter.default is Parameter.empty
        if initial or is_required:  # Otherwise, a blank field stands for a default that is not shown.
            self.blank = None if is_nullable else "" if annotation is str else OMITTED
        super().__init__(
            parse,
            label=parameter.name,
            help_text=hint,
            widget=widget,
            initial=initial,
            required=is_required and not is_nullable,
        )

    def clean(self, value: Any) -> Any:
        if self.initial and value == self.initial:
            return OMITTED
        if not parsing.clean(value or ""):
            self.validate(None)
            return self.blank
        data = value if isinstance(self.widget, forms.PasswordInput) else self.to_python(value)
        try:
            self.codec.decode(data)
        except JsonError as error:
            raise forms.ValidationError(str(error.as_invalid_input(str(self.label)))) from None
        return data


def _unwrap(annotation: Any) -> tuple[Any, bool]:
    """Return the type inside ``Optional``, ``Annotated`` and aliases, and whether ``None`` is allowed."""
    origin, arguments = typing.get_origin(annotation), typing.get_args(annotation)
    if origin in (typing.Union, types.UnionType) and types.NoneType in arguments:
        first, *others = (argument for argument in arguments if argument is not types.NoneType)
        return annotation if others else _unwrap(first)[0], True
    if origin is typing.Annotated:
        return _unwrap(arguments[0])
    inner = getattr(annotation, "__supertype__", None) or getattr(annotation, "__value__", None)
    return _unwrap(inner) if inner else (annotation, False)


def _list_choices(annotation: Any) -> list[tuple[str, Any]]:
    """Return the JSON and the label of each value of a ``bool``, an enum or a ``Literal``."""
    if annotation is bool:
        return [("true", _("Yes")), ("false", _("No"))]
    is_enum = (
        isinstance(annotation, type) and issubclass(annotation, Enum) and not issubclass(annotation, Flag)
    )
    if not is_enum and typing.get_origin(annotation) is not typing.Literal:
        return []
    return [
        (_dump(encode_enum(value)), getattr(value, "label", value.name))
        if isinstance(value, Enum)
        else (_dump(value), str(value))
        for value in (annotation if is_enum else typing.get_args(annotation))
    ]


def _format_default(parameter: Parameter, codec: TypeCodec, *, as_json: bool) -> str:
    """Return a default value as it would be typed, or an empty string if a field cannot show it."""
    with suppress(JsonError, TypeError, ValueError):
        if parameter.default not in (Parameter.empty, None):
            data = codec.encode(parameter.default)
            text = data if isinstance(data, str) and not as_json else _dump(data)
            return text if text.isprintable() and mask_secrets(text) == text else ""
    return ""


def _dump(data: JSON) -> str:
    return json.dumps(data, ensure_ascii=False)
