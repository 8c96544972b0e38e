"""The bank of the soak test with deployments follows Stripe's rules, and each check detects its fault."""

import pytest

from soak.deployments.bank import KEY_LIFETIME_S, Bank, Request
from soak.deployments.checks import CAUSES, Observations, name_cause, run_checks
from soak.deployments.releases import RELEASES

pytestmark = pytest.mark.merge


def pay(bank, order, key, *, action="charge", step="charge#1"):
    return bank.handle(Request(action=action, order=order, key=key, step=step))


def test_a_key_pays_once_until_it_is_a_day_old():
    bank = Bank()
    assert [pay(bank, 1, "a"), pay(bank, 2, "b")] == [200, 200]
    bank.age_keys({1, 2}, KEY_LIFETIME_S - 3600)
    assert [pay(bank, 1, "a"), pay(bank, 2, "b")] == [200, 200]
    assert bank.list_orders("charge") == [1, 2]
    bank.age_keys({1}, 3600)
    assert [pay(bank, 1, "a"), pay(bank, 2, "b")] == [200, 200]
    assert bank.list_orders("charge") == [1, 2, 1]


def test_a_decline_is_replayed_until_the_key_changes():
    bank = Bank()
    assert [pay(bank, 7, "a"), pay(bank, 7, "a"), pay(bank, 7, "b")] == [402, 402, 200]
    assert (bank.list_orders("charge"), bank.replayed_declines) == ([7], 1)


def test_an_outage_stores_no_answer():
    bank = Bank()
    bank.is_down = True
    assert (pay(bank, 1, "a"), bank.list_orders("charge")) == (503, [])
    bank.is_down = False
    assert (pay(bank, 1, "a"), bank.list_orders("charge")) == (200, [1])


def test_a_key_has_at_most_255_characters():
    assert [pay(Bank(), 1, "k" * length) for length in (0, 255, 256)] == [400, 200, 400]


@pytest.mark.parametrize(
    ("entry", "cause"),
    [
        ({"difference": "It called step 'audit#5'."}, "mismatch"),
        ({"difference": "Step 'charge' raised BankError.", "accident": True}, "outage"),
        ({"difference": "It raised KeyError.", "accident": True}, "It raised KeyError."),
    ],
)
def test_causes(entry, cause):
    assert name_cause(entry) == cause


@pytest.fixture
def bank():
    """Order 0 was declined, and its call then moved. Orders 0 and 1 were charged."""
    bank = Bank()
    pay(bank, 0, "a")
    pay(bank, 0, "a", step="charge#2")
    pay(bank, 0, "b", step="charge#3")
    pay(bank, 1, "c")
    return bank


@pytest.fixture
def seen():
    seen = Observations(
        states=["succeeded"] * 2,
        verdicts={number: not release.lacks_guard for number, release in enumerate(RELEASES)},
        needed_repairs=[4, 8],
    )
    seen.frozen.update({cause: {0} for cause in CAUSES})
    return seen


def list_failures(bank, seen):
    return [name for name, (passed, _) in run_checks(bank, seen).items() if not passed]


def test_a_correct_run_passes(bank, seen):
    assert list_failures(bank, seen) == []


@pytest.mark.parametrize(
    ("fault", "failures"),
    [
        (lambda bank, seen: pay(bank, 1, "d"), ["charges"]),
        (lambda bank, seen: seen.states.append("succeeded"), ["charges"]),
        (lambda bank, seen: pay(bank, 1, "d", action="refund"), ["refunds"]),
        (lambda bank, seen: setattr(seen, "states", ["succeeded", "paused"]), ["jobs"]),
        (lambda bank, seen: seen.verdicts.update({3: True}), ["release-check"]),
        (lambda bank, seen: seen.verdicts.update({4: False}), ["release-check"]),
        (lambda bank, seen: seen.needed_repairs.pop(), ["repairs"]),
        (lambda bank, seen: bank.log.pop(1), ["keys"]),
        (lambda bank, seen: setattr(bank, "replayed_declines", 0), ["keys"]),
    ],
)
def test_faults(bank, seen, fault, failures):
    fault(bank, seen)
    assert list_failures(bank, seen) == failures


@pytest.mark.parametrize("cause", CAUSES)
def test_each_cause_must_freeze_an_order(bank, seen, cause):
    del seen.frozen[cause]
    assert list_failures(bank, seen) == ["freezes"]
