"""Malformed URLs and form data must not cause server errors."""

from __future__ import annotations

from typing import Any
from urllib.parse import quote, urlencode

import pytest
from django.test import Client
from django.urls import reverse

from django_belay.inspection.waiting import wait_for_index
from tests.admin.changelist_helpers import ids, insert
from tests.admin.helpers import act, page_text, signed_state
from tests.app import jobs
from tests.project_kind import ADMIN

pytestmark = pytest.mark.django_db

LIST_URL = f"{ADMIN}belay/job/"
OUT_OF_RANGE_ID = 2**63
DIGITS = "9" * 5_000


@pytest.mark.first_case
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
        {"parent__gt": OUT_OF_RANGE_ID},
        {"wf_deps": "x"},
        {"result": "x"},
        {"input__99999999999": "1"},
        {"input__a__iregex": "["},
        {"meta__has_keys": ""},
    ],
)
def test_invalid_lookups_are_rejected(admin_client: Client, query: dict[str, Any]) -> None:
    job_id = insert({"input": {"a": "b"}})[0]
    wait_for_index()
    assert admin_client.get(LIST_URL, query).status_code == 400
    assert act(admin_client, "retry", query=urlencode(query)).status_code == 400
    page = reverse("admin:belay_job_change", args=[job_id])
    assert admin_client.get(page, {"_changelist_filters": urlencode(query)}).status_code == 200


@pytest.mark.first_case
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
    ids=lambda text: text[:20],
)
def test_malformed_search_returns_no_results(admin_client: Client, text: str) -> None:
    insert({"input": {"a": 1}})
    wait_for_index()
    response = admin_client.get(LIST_URL, {"q": text})
    assert response.status_code == 200
    assert ids(response.content.decode()) == []


def test_search_by_numeric_key_or_array_index(admin_client: Client) -> None:
    job_ids = insert(
        {"input": {"42": "x"}}, {"input": {"lines": [{"sku": "x"}]}}, {"meta": {"-1": {"7.5": "x"}}}
    )
    wait_for_index()
    results = [
        ids(admin_client.get(LIST_URL, {"q": f"{name}=x"}).content.decode()) for name in ("42", "lines.0.sku")
    ]
    assert results == [job_ids[:1], job_ids[1:2]]


@pytest.mark.parametrize("number", [str(OUT_OF_RANGE_ID), DIGITS], ids=len)
def test_out_of_range_job_id_is_not_found(admin_client: Client, number: str) -> None:
    assert admin_client.get(f"{LIST_URL}{number}/change/").status_code == 302
    for page in ("progress/", "tree/", "value/?of=step&name=a", "value/?of=event&name=1", "value/?of=input"):
        assert admin_client.get(f"{LIST_URL}{number}/{page}").status_code in (302, 404)


@pytest.mark.parametrize("of", ["step", "signal", "event"])
def test_value_name_with_nul_is_not_found(admin_client: Client, of: str) -> None:
    page = reverse("admin:belay_job_value", args=[insert({})[0]])
    assert admin_client.get(page, {"of": of, "name": "job:1 \0"}).status_code == 404


@pytest.mark.parametrize("model", ["queue", "cron"])
def test_history_of_name_with_nul_redirects(admin_client: Client, model: str) -> None:
    assert admin_client.get(f"{ADMIN}belay/{model}/{quote('a' + chr(0))}/history/").status_code == 302


@pytest.mark.parametrize(
    "job_id", ["x", "-1", "²", "1,2", "\0", str(OUT_OF_RANGE_ID), DIGITS], ids=lambda text: text[:20]
)
def test_invalid_job_ids_are_rejected(admin_client: Client, job_id: str) -> None:
    insert({})
    wait_for_index()
    assert admin_client.post(LIST_URL, {"action": "cancel", "_selected_action": job_id}).status_code == 400
    assert act(admin_client, "cancel", ids=job_id).status_code == 400


@pytest.mark.first_case
@pytest.mark.parametrize("text", [DIGITS, "[" * 100_000, '"\\ud800"', '{"a": ' + DIGITS + "}"], ids=len)
def test_invalid_json_redisplays_form(admin_client: Client, text: str) -> None:
    job = jobs.echo.enqueue(1)
    wait_for_index()
    page = act(admin_client, "signal", ids=job.id)
    redisplayed = act(admin_client, "signal", run=signed_state(page), name="go", payload=text)
    assert 'class="errorlist' in redisplayed.content.decode()
    assert text.replace('"', "&quot;") in redisplayed.content.decode()
    cron = {"name": "n", "expression": "@daily", "kind": "belay_testapp.echo", "catch_up": "latest"}
    for field in ("input", "meta"):
        response = admin_client.post(reverse("admin:belay_cron_add"), {**cron, field: text})
        assert response.status_code == 200
        assert 'class="errorlist' in response.content.decode()


def test_redisplayed_form_keeps_json_formatting(admin_client: Client) -> None:
    job = jobs.echo.enqueue(1)
    wait_for_index()
    page = act(admin_client, "signal", ids=job.id)
    redisplayed = act(admin_client, "signal", run=signed_state(page), name="", payload="[1,   2]")
    assert "[1,   2]</textarea>" in redisplayed.content.decode()
    assert "This field is required." in page_text(redisplayed)
