import json
import random
from enum import StrEnum

import pytest

from django_belay.contract import key_order
from django_belay.contract.key_order import (
    has_two_orders,
    in_jsonb_order,
    in_sorted_order,
    is_in_order,
    sort_as_journal,
    sort_as_jsonb,
)

KEYS = ["", "a", "b", "B", "ab", "é", "abc", "\uffff", "😀", "abcd"]


def random_json(rng, depth=3):
    kind = rng.choice([dict, dict, list, int]) if depth else int
    if kind is dict:
        return {key: random_json(rng, depth - 1) for key in rng.sample(KEYS, rng.randrange(4))}
    return (
        [random_json(rng, depth - 1) for _ in range(rng.randrange(3))] if kind is list else rng.randrange(9)
    )


def dump_sorted(value, sort_key):
    def sort(pairs):
        return dict(sorted(pairs, key=lambda pair: sort_key(pair[0].encode())))

    return json.dumps(json.loads(json.dumps(value), object_pairs_hook=sort))


def test_key_order_matches_a_reference_sort():
    rng = random.Random(1)
    for _ in range(500):
        value = random_json(rng)
        original = json.dumps(value)
        jsonb, journal = dump_sorted(value, lambda key: (len(key), key)), dump_sorted(value, bytes)
        assert json.dumps(in_jsonb_order(value)) == jsonb
        assert json.dumps(in_sorted_order(value)) == journal
        assert has_two_orders(value) == (jsonb != journal)
        assert is_in_order(value, sort_as_jsonb) == (original == jsonb)
        assert is_in_order(value, sort_as_jsonb, sort_as_journal) == (original == jsonb == journal)
        assert json.dumps(value) == original


@pytest.fixture
def sorts(monkeypatch):
    calls = []
    monkeypatch.setattr(key_order, "sort_as_jsonb", lambda keys: calls.append(keys) or sort_as_jsonb(keys))
    return calls


@pytest.mark.parametrize("function", [in_jsonb_order, has_two_orders])
def test_repeated_keys_are_sorted_once(function, sorts):
    function([{"b": number, "a": 1} for number in range(10)])
    assert sorts == [("b", "a")]


def test_search_stops_at_the_first_difference(sorts):
    assert has_two_orders([{"alice": 1, "bo": 1}, {"x": 1, "y": 1}])
    assert sorts == [("alice", "bo")]


# A receiver of job_started may keep any object in the job's meta.
@pytest.mark.parametrize(
    "value",
    [2**70, {1, 2}, object(), {2: "b", 1: "a"}, {None: 1, "a": 2}],
    ids=["large int", "set", "object", "int keys", "mixed keys"],
)
def test_keys_are_ordered_whatever_the_values(value):
    meta = {"alice": value, "bo": 1}
    assert list(in_jsonb_order(meta).items()) == [("bo", 1), ("alice", value)]
    assert list(in_sorted_order(meta).items()) == [("alice", value), ("bo", 1)]
    assert has_two_orders(meta)
    assert not has_two_orders({"al": value, "bob": 1})


@pytest.mark.parametrize("function", [in_jsonb_order, in_sorted_order])
@pytest.mark.parametrize("keys", [[2, 1], ["b", None, "a"], ["\udc80", "a"]])
def test_keys_that_are_not_json_keep_their_order(function, keys):
    assert list(function({"kept": dict.fromkeys(keys)})["kept"]) == keys


@pytest.mark.parametrize("function", [in_jsonb_order, in_sorted_order])
def test_equal_keys_keep_their_types(function):
    value = [{"paid": 1}, {StrEnum("State", ["paid"]).paid: 1}, {1: 1}, {True: 1}]
    assert repr(function(value)) == repr(value)
