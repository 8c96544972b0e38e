"""Keys derived from arguments."""

import hashlib
from datetime import timedelta

import pytest

from django_belay import Unique, enqueue_job, job, schedules
from django_belay.testing import drain, override_belay
from tests.app import jobs

pytestmark = [pytest.mark.django_db, pytest.mark.usefixtures("restore_registry")]


@pytest.fixture
def bill():
    @job(kind="unique.bill", aliases=["unique.old"], unique=True)
    def bill(number: int, rate: float = 1, notes=None): ...

    return bill


def test_equivalent_calls_are_duplicates(bill):
    assert bill.enqueue(7) == bill.enqueue(rate=1.0, number=7) == enqueue_job("unique.old", {"number": 7})
    assert bill.enqueue(7, 2, {"a": 1, "b": 2}) == bill.enqueue(notes={"b": 2, "a": 1}, rate=2.0, number=7)
    assert enqueue_job("Other", {"a": 1}, unique=True) == enqueue_job("Other", {"a": 1}, unique=True)


def test_other_arguments_and_kinds_are_not_duplicates(bill):
    first = bill.enqueue(7)
    assert first.job.unique_key == "args:" + hashlib.sha256(b'["unique.bill",{"number":7}]').hexdigest()
    assert first != bill.enqueue(8)
    assert first != jobs.plain.using(unique=True).enqueue(7)
    assert first != bill.using(unique=False).enqueue(7)


@pytest.mark.parametrize(
    ("unique", "is_kept"),
    [(True, False), (Unique(scope="always"), True), (Unique(within=timedelta(9999)), True)],
)
def test_scope_and_window(bill, unique, is_kept):
    bill.using(unique=unique).enqueue(7)
    drain()
    assert bill.using(unique=unique).enqueue(7).duplicate is is_kept


def test_key_of_an_encrypted_job_depends_on_the_encryption_key():
    secret = job(kind="unique.secret", unique=True, encrypted=True)(lambda pin: None)
    with override_belay(ENCRYPTION_KEYS=[b"a" * 32]):
        first = secret.enqueue(1234)
        schedules.put("secret", "* * * * *", secret, input={"pin": 1234})
        assert first == secret.enqueue(1234) == schedules.run_now("secret")
    with override_belay(ENCRYPTION_KEYS=[b"b" * 32]):
        assert first != secret.enqueue(1234)
