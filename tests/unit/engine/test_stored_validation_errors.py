"""Tests for rebuilding the validation errors of Django, Pydantic and Django REST framework."""

from __future__ import annotations

import json
import sys
from datetime import date
from decimal import Decimal
from fractions import Fraction

import pydantic
import pytest
from django import forms
from django.contrib.auth.models import Group, User
from django.contrib.auth.password_validation import MinimumLengthValidator, validate_password
from django.core.exceptions import ValidationError
from django.core.validators import DecimalValidator, MaxLengthValidator
from django.utils import translation
from django.utils.translation import gettext_lazy
from pydantic_core import PydanticCustomError

from django_belay.engine.durable.history.stored_exceptions import decode_exception, encode_exception
from tests.unit.engine.stored_exceptions_helpers import restore


class RowError(ValidationError):
    def __init__(self, row, *args, **kwargs):
        super().__init__(*args, **kwargs)
        self.row = row

    def __str__(self):
        return f"row {self.row}"


class Contact(forms.Form):
    name = forms.CharField(max_length=2)
    email = forms.EmailField()


def catch(function, *args):
    try:
        return function(*args)
    except (ValidationError, pydantic.ValidationError) as error:
        return error


def describe(error):
    by_field = error.update_error_dict({})
    parts = {name: [(str(e.message), e.code, e.messages) for e in found] for name, found in by_field.items()}
    return str(error), error.messages, getattr(error, "message_dict", None), parts


ERRORS = {
    "dict": lambda: ValidationError({"price": "Required.", "name": ValidationError("100%", code="full")}),
    "wrapped": lambda: ValidationError(ValidationError({"price": gettext_lazy("This field is required.")})),
    "list": lambda: ValidationError(["a", ValidationError({"b": "c"}), catch(MaxLengthValidator(1), "ab")]),
    "plural": lambda: DecimalValidator(3, 1)(Decimal("1.23")),
    "instance": lambda: ValidationError("%(group)s is 100%% full", "full", {"group": Group(name="staff")}),
    "positional": lambda: ValidationError("%.1f or %r", params=(Fraction(1, 2), range(3))),
    "object_params": lambda: ValidationError("%s is full", params=Group(name="staff")),
    "object_message": lambda: ValidationError({"group": Group(name="staff")}),
    "exception": lambda: ValidationError({"price": ValueError("bad")}),
    "full_clean": lambda: User(username="?" * 200, email="x").full_clean(validate_unique=False),
    "form": lambda: ValidationError(Contact({"name": "abc"}).errors.as_data()),
    "form_errors": lambda: ValidationError(Contact({"name": "abc"}).errors),
    "password": lambda: validate_password("a", password_validators=[MinimumLengthValidator()]),
    "subclass": lambda: RowError(7, {"a": RowError(8, "%(n)s", params={"n": Fraction(1, 2)})}),
    "large_value": lambda: User(username="x" * 500_000).full_clean(validate_unique=False),
    "many": lambda: ValidationError([f"Row {n} is invalid." for n in range(3_000)]),
}


@pytest.mark.parametrize("name", ERRORS)
def test_django_error(name):
    error = catch(ERRORS[name])
    restored = restore(error)
    assert isinstance(restored, type(error))
    assert describe(restored) == describe(restore(restored)) == describe(error)


def test_params_are_kept_without_a_value_that_is_too_large():
    small, large = (restore(catch(MaxLengthValidator(1), "x" * n)) for n in (2, 500_000))
    assert type(small) is ValidationError
    assert small.params == {"limit_value": 1, "show_value": 2, "value": "xx"}
    assert repr(large.params) == "{'limit_value': 1, 'show_value': 500000, 'value': <not stored>}"


def test_text_keeps_its_language():
    error = catch(MaxLengthValidator(1), "ab")
    with translation.override("de"):
        data, messages = encode_exception(error), error.messages
    assert decode_exception(data).messages == messages != error.messages


def test_record_of_an_earlier_release():
    """It has neither the inner error's list nor a plural message's template."""

    def record(message, /, **attributes):
        classes = ["django.core.exceptions:ValidationError", "builtins:Exception"]
        return {"type": "ValidationError", "message": message, "classes": classes, "attributes": attributes}

    params = ["dict", [["tuple", [["str", '"max"'], ["int", "3"]]]]]
    inner = record("['At most 3.']", message=["str", '""'], params=params, error_list=None)
    by_field = ["dict", [["tuple", [["str", '"a"'], ["list", [["exception", inner]]]]]]]
    restored = decode_exception(record("{'a': ['At most 3.']}", error_dict=by_field))
    assert restored.message_dict == {"a": ["At most 3."]}


class Order(pydantic.BaseModel):
    lines: list[int]
    total: Decimal = pydantic.Field(gt=Decimal("0.5"))
    day: date = pydantic.Field(gt=date(2020, 1, 1))
    group: str = ""

    @pydantic.field_validator("group")
    def reject(cls, value):  # noqa: N805
        raise PydanticCustomError("full", "{group} is full", {"group": Group(name=value)})


@pytest.mark.parametrize("as_json", [False, True])
@pytest.mark.parametrize(
    "data", [{"lines": 1, "total": 0, "day": "2019-01-01", "group": "staff"}, {"note": "x" * 200_000}]
)
def test_pydantic_error(data, as_json):
    validate = Order.model_validate_json if as_json else Order.model_validate
    error = catch(validate, json.dumps(data) if as_json else data)
    restored, options = restore(error), {"include_input": False, "include_context": False}
    assert (str(restored), restored.errors(**options)) == (str(error), error.errors(**options))


class ErrorDetail(str):
    """With ``APIException``, a stand-in for Django REST framework, which is not a test dependency."""

    def __new__(cls, string, code=None):
        self = super().__new__(cls, string)
        self.code = code
        return self


class APIException(Exception):
    __module__ = "rest_framework.exceptions"

    def get_codes(self):
        return {field: [item.code for item in items] for field, items in self.detail.items()}


def test_rest_framework_error_keeps_its_codes(monkeypatch):
    monkeypatch.setitem(sys.modules, APIException.__module__, sys.modules[__name__])
    error = APIException()
    error.detail = {"price": [ErrorDetail("Required.", "required")]}
    restored = restore(error)
    assert (vars(restored), restored.get_codes()) == (vars(error), {"price": ["required"]})
