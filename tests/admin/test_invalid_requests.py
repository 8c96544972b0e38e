"""Addresses and forms that nobody gets from the desk: refused or answered, never a failure of the server."""

from __future__ import annotations

from typing import Any
from urllib.parse import quote, urlencode

import pytest
from django.test import Client
from django.urls import reverse

from django_belay.inspection.waiting import wait_for_index
from tests.admin.helpers import act, signed, text_of
from tests.admin.test_changelist import ids, insert
from tests.app import jobs

pytestmark = pytest.mark.django_db

LISTING = "/admin/belay/job/"
BEYOND = 2**63
DIGITS = "9" * 5_000

# -- the list ---------------------------------------------------------------------------


@pytest.mark.parametrize(
    "query",
    [
        {"queue": "a\0b"},
        {"workflow": "\0"},
        {"leased_by__startswith": "\0"},
        {"kind__regex": "("},
        {"inserted_at__year": "99999999"},
        {"inserted_at__year__gt": "99999999"},
        {"priority__in": DIGITS[:30]},
        {"priority__range": "1"},
        {"parent__gt": BEYOND},
        {"wf_deps": "x"},
        {"result": "x"},
        {"input__99999999999": "1"},
        {"input__a__iregex": "["},
        {"meta__has_keys": ""},
    ],
)
def test_conditions_that_a_database_fails_at_are_refused(admin_client: Client, query: dict[str, Any]) -> None:
    job_id = insert({"input": {"a": "b"}})[0]
    wait_for_index()
    assert admin_client.get(LISTING, query).status_code == 400
    assert act(admin_client, "retry", query=urlencode(query)).status_code == 400
    page = reverse("admin:belay_job_change", args=[job_id])
    assert admin_client.get(page, {"_changelist_filters": urlencode(query)}).status_code == 200


@pytest.mark.parametrize(
    "text",
    [
        "99999999999=1",
        "-99999999999=1",
        'a=["\\u0000"]',
        'a={"\\u0000": 1}',
        "a=" + DIGITS,
        "a." * 2_000 + "=1",
        "a=1 " * 2_000,
        "a " * 4_000,
    ],
)
def test_a_search_for_anything_has_an_answer(admin_client: Client, text: str) -> None:
    insert({"input": {"a": 1}})
    wait_for_index()
    answer = admin_client.get(LISTING, {"q": text})
    assert answer.status_code == 200
    assert ids(answer.content.decode()) == []


def test_a_member_named_by_a_number_is_found(admin_client: Client) -> None:
    made = insert(
        {"input": {"42": "x"}}, {"input": {"lines": [{"sku": "x"}]}}, {"meta": {"-1": {"7.5": "x"}}}
    )
    wait_for_index()
    found = [
        ids(admin_client.get(LISTING, {"q": f"{name}=x"}).content.decode()) for name in ("42", "lines.0.sku")
    ]
    assert found == [made[:1], made[1:2]]


# -- pages ------------------------------------------------------------------------------


@pytest.mark.parametrize("number", [str(BEYOND), DIGITS])
def test_a_job_of_no_possible_id_is_not_there(admin_client: Client, number: str) -> None:
    assert admin_client.get(f"{LISTING}{number}/change/").status_code == 302
    for page in ("progress/", "tree/", "value/?of=step&name=a", "value/?of=event&name=1", "value/?of=input"):
        assert admin_client.get(f"{LISTING}{number}/{page}").status_code in (302, 404)


@pytest.mark.parametrize("of", ["step", "signal", "event"])
def test_a_value_of_no_possible_name_is_not_there(admin_client: Client, of: str) -> None:
    page = reverse("admin:belay_job_value", args=[insert({})[0]])
    assert admin_client.get(page, {"of": of, "name": "job:1 \0"}).status_code == 404


@pytest.mark.parametrize("model", ["queue", "cron"])
def test_what_has_no_possible_name_has_no_history(admin_client: Client, model: str) -> None:
    assert admin_client.get(f"/admin/belay/{model}/{quote('a' + chr(0))}/history/").status_code == 302


# -- forms ------------------------------------------------------------------------------


@pytest.mark.parametrize("chosen", ["x", "1,2", "\0", str(BEYOND), DIGITS])
def test_the_menu_refuses_ids_that_are_none(admin_client: Client, chosen: str) -> None:
    insert({})
    wait_for_index()
    assert admin_client.post(LISTING, {"action": "cancel", "_selected_action": chosen}).status_code == 400
    assert act(admin_client, "cancel", ids=chosen).status_code == 400


@pytest.mark.parametrize("typed", [DIGITS, "[" * 100_000, '"\\ud800"', '{"a": ' + DIGITS + "}"])
def test_json_that_cannot_be_read_is_asked_for_again(admin_client: Client, typed: str) -> None:
    job = jobs.echo.enqueue(1)
    wait_for_index()
    page = act(admin_client, "signal", ids=job.id)
    again = act(admin_client, "signal", run=signed(page), name="go", payload=typed)
    assert 'class="errorlist' in again.content.decode()
    assert typed.replace('"', "&quot;") in again.content.decode()
    cron = {"name": "n", "expression": "@daily", "kind": "belay_testapp.echo", "catch_up": "latest"}
    for field in ("input", "meta"):
        answer = admin_client.post(reverse("admin:belay_cron_add"), {**cron, field: typed})
        assert answer.status_code == 200
        assert 'class="errorlist' in answer.content.decode()


def test_what_was_typed_as_json_stays_as_it_was_typed(admin_client: Client) -> None:
    job = jobs.echo.enqueue(1)
    wait_for_index()
    page = act(admin_client, "signal", ids=job.id)
    again = act(admin_client, "signal", run=signed(page), name="", payload="[1,   2]")
    assert "[1,   2]</textarea>" in again.content.decode()
    assert "This field is required." in text_of(again)
