"""Form fields that read typed text with the same parser as the commands and settings."""

from collections.abc import Callable
from typing import Any

from django import forms

from django_belay.parsing import ParseError, clean, parse_integer


class ParsedField(forms.Field):
    """A text field whose value is the result of ``parse``, or ``None`` if it is blank."""

    def __init__(self, parse: Callable[[str], Any], **options: Any) -> None:
        super().__init__(**options)
        self.parse = parse

    def to_python(self, value: Any) -> Any:
        if value is None or not clean(str(value)):
            return None
        try:
            return self.parse(str(value))
        except ParseError as error:
            raise forms.ValidationError(str(error), code="invalid") from error


class TypedIntegerField(forms.IntegerField):
    """An integer field with a text input, because browsers submit a number input as blank if it is invalid."""

    widget = forms.TextInput

    def __init__(self, parse: Callable[[str], int] = parse_integer, **options: Any) -> None:
        super().__init__(**options)
        self.parse = parse

    def to_python(self, value: Any) -> int | None:
        if value is None or not clean(str(value)):
            return None
        try:
            return self.parse(str(value))
        except ParseError as error:
            message = self.error_messages["invalid"] if self.parse is parse_integer else str(error)
            raise forms.ValidationError(message, code="invalid") from error
