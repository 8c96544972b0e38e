"""Sets of exceptions that neither keep nor visibly change their members."""

import copy
import json
import pickle
import weakref
from dataclasses import dataclass

import pytest

from django_belay.engine.caller.error_sets import ErrorSet


@dataclass(frozen=True)
class Equal(Exception):
    code: int = 1


class Data:
    pass


@pytest.mark.parametrize("cls", [ValueError, KeyboardInterrupt, Equal])
def test_members_are_compared_by_identity_and_are_not_kept(cls):
    error, data = cls(), Data()
    vars(error)["data"], reference = data, weakref.ref(data)
    errors, others = ErrorSet([error]), ErrorSet([error])
    assert (error in errors, error in others, cls() in errors) == (True, True, False)
    del error, data
    assert reference() is None
    assert not errors.select([cls() for _ in range(100)])  # One of them usually has the freed ID.


def test_members_are_selected_in_the_order_of_adding():
    first, second = ValueError(), ValueError()
    assert ErrorSet([first, second, first]).select([second, None, ValueError(), first, second]) == [
        first,
        second,
    ]


def test_built_in_exception_keeps_its_attributes():
    error = OSError(2, "Missing")
    error.path = "a.png"
    errors = ErrorSet([error])
    error.size = 3
    assert (json.loads(json.dumps(vars(error))), error.errno) == ({"path": "a.png", "size": 3}, 2)
    assert b"belay" not in pickle.dumps(error)
    for other in (copy.copy(error), copy.deepcopy(error)):
        assert (vars(other), other in errors) == (vars(error), False)
