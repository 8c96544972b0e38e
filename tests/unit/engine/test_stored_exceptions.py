"""Tests for storing a step's exception and rebuilding it."""

from __future__ import annotations

import io
import json
import subprocess
import sys
import traceback
from dataclasses import dataclass
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from http import HTTPStatus
from pathlib import Path
from urllib.error import HTTPError
from uuid import UUID, SafeUUID

import psycopg
import pydantic
import pytest
from django.contrib.auth.models import Group, User
from django.core.exceptions import ValidationError
from django.db import IntegrityError
from django.utils.functional import SimpleLazyObject

from django_belay.engine.durable.history.stored_exceptions import decode_exception, encode_exception
from django_belay.exceptions import ChildrenFailed, JobFailed, SignalTimeout
from django_belay.parsing import ParseError
from tests.unit.engine.stored_exceptions_helpers import restore


class Declined(LookupError):
    response = None

    def __new__(cls, *, code, **details):
        return super().__new__(cls)

    def __init__(self, *, code, **details):
        super().__init__(f"declined: {code}")
        vars(self).update(code=code, **details)


@dataclass(frozen=True)
class Frozen(Exception):
    __slots__ = ("code",)
    code: int | None


@pytest.mark.parametrize(
    ("error", "names"),
    [
        (Declined(code=51), "code"),
        (Frozen(None), "code"),
        (KeyError("name"), ""),
        (ValueError("\ud800\0" + "x" * 20_000), ""),
        (OSError(2, "No such file", "a.txt"), "errno strerror filename filename2"),
        (ConnectionResetError("reset"), "errno"),
        (json.JSONDecodeError("Expecting value", "[\n?", 2), "msg doc pos lineno"),
        (UnicodeDecodeError("utf-8", b"a\xff", 1, 2, "invalid"), "object start end reason"),
        (subprocess.CalledProcessError(3, ["ls"], b"out", b"err"), "returncode cmd stdout stderr"),
        (User.DoesNotExist("no user"), ""),
        (Group.DoesNotExist("no group"), ""),
        (SignalTimeout("approval"), ""),
        (ValidationError("%(n)d is odd", code="odd", params={"n": 3}), "messages code"),
        (ValidationError({"a": ["x", ValidationError("y")]}), "messages message_dict"),
    ],
    ids=lambda value: type(value).__qualname__,
)
def test_round_trip(error, names):
    restored = restore(error)
    assert type(restored) is type(error)
    assert (str(restored), repr(restored)) == (str(error), repr(error))
    for name in ["args", *names.split()]:
        assert getattr(restored, name) == getattr(error, name)


def test_plain_data_keeps_its_type():
    values = [
        None, True, 2**80, float("inf"), Decimal("9.90"), UUID(int=1), Path("a"), date(2020, 1, 2), time(3),
        datetime(2020, 1, 2, tzinfo=UTC), timedelta(-1, 2, 3), {(1, 2): {3}}, HTTPStatus.GONE, SafeUUID.safe,
    ]  # fmt: skip
    assert repr(restore(Declined(code=values)).code) == repr(values)


def test_nested_exceptions():
    failure = JobFailed("failed", job_id=7, errors=[{"attempt": 1}])
    group = ExceptionGroup("two", [KeyError(1), ChildrenFailed([failure], [1, failure])])
    restored = restore(group)
    assert (str(restored), repr(restored.args)) == (str(group), repr(group.args))
    [children] = restored.subgroup(ChildrenFailed).exceptions
    assert vars(children.failures[0]) == vars(children.results[1]) == vars(failure)


def test_cause():
    error = IntegrityError("duplicate key")
    error.__cause__ = psycopg.errors.UniqueViolation("duplicate key")
    restored = restore(error)
    assert (type(restored), restored.__cause__.sqlstate) == (IntegrityError, "23505")


def test_validation_error_with_lazy_message_and_model_parameter():
    error = User().unique_error_message(User, ["username"])
    assert restore(error).messages == error.messages


def test_pydantic_validation_error():
    from pydantic_core import PydanticCustomError

    class Order(pydantic.BaseModel):
        count: int = pydantic.Field(gt=0)
        total: int
        name: str
        code: str

        @pydantic.field_validator("name", "code")
        def reject(cls, value):  # noqa: N805
            raise ValueError("bad") if value else PydanticCustomError("empty", "Needs {n}", {"n": 1})

    for validate in (Order.model_validate, lambda data: Order.model_validate_json(json.dumps(data))):
        with pytest.raises(pydantic.ValidationError) as caught:
            validate({"count": 0, "name": "a", "code": ""})
        restored = restore(caught.value)
        assert isinstance(restored, pydantic.ValidationError)
        assert (str(restored), restored.json()) == (str(caught.value), caught.value.json())

    with pytest.raises(pydantic.ValidationError) as caught:
        Order.model_validate(object())
    restored = restore(caught.value)
    assert isinstance(restored, pydantic.ValidationError)
    assert str(restored) == str(caught.value)


def test_http_error():
    with HTTPError("/pay", 402, "Payment Required", {}, io.BytesIO()) as error:
        restored = restore(error)
    assert isinstance(restored, HTTPError)
    assert (restored.code, restored.reason) == (402, "Payment Required")
    assert traceback.format_exception(restored) == traceback.format_exception(error)
    with pytest.raises(AttributeError, match="step history and has no attribute 'read'"):
        restored.read()


def test_missing_attribute_is_explained():
    for response in (object(), "\0" * 200_000, [0] * 1_000_000, 10**5000, SimpleLazyObject(pytest.fail)):
        restored = restore(restore(Declined(code=51, response=response, later=1)))
        assert (type(restored).__name__, restored.args, restored.later) == ("Declined", ("declined: 51",), 1)
        with pytest.raises(AttributeError, match="step history and has no attribute 'response'"):
            _ = restored.response


def test_local_class_matches_every_definition():
    def define():
        class Local(Exception):
            pass

        return Local

    classes = [define() for _ in range(3)]
    restored = restore(classes[0]("a", 1))
    assert repr(restored) == "Local('a', 1)"
    assert all(isinstance(restored, cls) for cls in classes)


@pytest.mark.parametrize("path", ["this:Gone", "builtins:SystemExit", "builtins:dict"])
def test_unknown_class_uses_loaded_bases(path):
    data = {
        "type": "Gone",
        "message": "gone",
        "classes": [path, "builtins:ValueError", "builtins:OSError", "builtins:Exception"],
        "attributes": {"args": ["tuple", [["str", '"a"']]], "errno": ["int", "2"]},
    }
    restored = decode_exception(data)
    assert type(restored).__bases__ == (ValueError, OSError, Exception)
    assert (restored.args, restored.errno) == (("a",), 2)
    assert encode_exception(restored) == data
    assert "this" not in sys.modules


@pytest.mark.release
def test_extreme_exceptions_keep_their_class():
    class Unprintable(Exception):
        def __str__(self):
            raise RuntimeError

    cycle = []
    cycle += [cycle, cycle]
    deep = KeyError()
    for _ in range(300):
        deep = KeyError([deep])
    large = ValueError("\0" * 2_000_000)
    for error in (Unprintable(), ValueError(cycle), deep, large, ExceptionGroup("many", [KeyError()] * 3000)):
        assert isinstance(restore(error), type(error))


def test_moved_class_keeps_its_stored_path():
    stored = encode_exception(ParseError("'x' is not a number."))
    assert stored["classes"][0] == "django_belay.contract.parsing:ParseError"
    assert type(decode_exception(stored)) is ParseError
