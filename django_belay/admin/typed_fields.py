"""Form fields that read typed text with the same parser as the commands and settings."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from django import forms

from django_belay.contract.parsing import ParseError, clean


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
