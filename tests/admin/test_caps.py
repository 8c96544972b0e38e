"""How an operator sees caps, tokens and running calls, and raises a cap."""

from __future__ import annotations

import json
from datetime import UTC, datetime
from html import unescape

import pytest
from django.contrib.admin.models import LogEntry
from django.core.management import CommandError
from django.urls import reverse
from django.views.decorators.debug import sensitive_variables
from prometheus_client import CollectorRegistry

from django_belay import Cost, current_context, rates, step
from django_belay.contrib.prometheus import BelayCollector
from django_belay.exceptions import RetryAfter
from django_belay.inspection.waiting import wait_for_index
from django_belay.models import Step
from django_belay.problems import find_problems
from django_belay.problems.step_rates import read_usage
from django_belay.records.quotas import LimitKey
from django_belay.testing import drain, override_belay
from tests.admin.helpers import page_text, user_with
from tests.admin.queue_keys_helpers import command
from tests.integration.api import programs
from tests.integration.api.conftest import restore_registry  # noqa: F401 - a fixture
from tests.integration.api.programs import deploy, done

clock = programs.clock
release = pytest.mark.release
ACME = "Acme <Ltd>"
RATES = {
    "plan": {"usd": 2, "resets": "monthly", "per_key": True, "timezone": "UTC"},
    "day": {"tokens": 10, "resets": "daily", "timezone": "UTC"},
    "gpt": ["500/h", {"tokens": 25, "period": "1h"}, {"running": 3}],
    "own": {"running": 2, "per_key": True},
}
OVERVIEW, QUEUE = reverse("admin:belay_overview"), reverse("admin:belay_queue_change", args=["default"])


@pytest.fixture(autouse=True)
def limits(clock):
    clock.set(datetime(2040, 1, 10, tzinfo=UTC))
    with override_belay(RATES=RATES):
        yield


def call(rate, *tenants, work=done.append, decorate=lambda function: function):
    """Run a job for each tenant as far as a limit allows, and return the ID of the last."""
    options = {"rate_key": "tenant"} if rate in ("plan", "own") else {}

    @step(rate=rate, cost=Cost(usd=1, tokens=10), **options)
    def ask(tenant):
        work(tenant)

    research = deploy(decorate(lambda tenant: ask(tenant)))
    ids = [research.enqueue(tenant).id for tenant in tenants]
    drain()
    wait_for_index(5)
    return ids[-1]


def read(client, url, **query):
    response = client.get(url, query)
    assert response.status_code == 200
    return unescape(page_text(response))


def cap_url(name):
    return reverse("admin:belay_overview_cap", args=[name])


def job_url(job_id):
    return reverse("admin:belay_job_change", args=[job_id])


@pytest.mark.release
def test_every_interface_names_the_cap_and_the_key(admin_client):
    job_id = call("plan", "b", *[ACME] * 4)
    reason = (
        f"The cap of $2.00 a month is spent for “{ACME}”, until 2040-02-01 00:00 UTC unless it is raised."
    )
    for text in (read(admin_client, OVERVIEW), read(admin_client, QUEUE), command("belay_stats")):
        assert f"2 jobs wait for rate limit plan. {reason} Another worker would not help." in text
    for text in (read(admin_client, job_url(job_id)), command("belay_jobs", "show", str(job_id))):
        assert f"{reason} Another worker would not help." in " ".join(text.split())
    assert find_problems() == []
    viewer = user_with("view_job", "view_queue")
    for url in (OVERVIEW, QUEUE, job_url(job_id)):
        assert "is spent for 1 key" in (text := read(viewer, url))
        assert "Acme" not in text


@release
def test_key_of_a_job_with_sensitive_arguments_is_masked(admin_client):
    call("plan", *[ACME] * 3, decorate=sensitive_variables("tenant"))
    assert "is spent for “***”" in read(admin_client, OVERVIEW)


@release
@pytest.mark.parametrize(
    ("rate_key", "shown"),
    [
        ("api_key", "***"),
        ("marked", "***"),
        ("url", "***"),
        ("account", "***"),
        ("shop", "south"),
        (lambda shop: shop, "south"),
        (lambda api_key: api_key, "***"),
        (lambda marked: len(marked), "***"),
        (lambda: ACME, "***"),
        (lambda: 7, "7"),
        (lambda: current_context().job.meta["tenant"], "north"),
    ],
)
def test_secret_key_of_a_limit_is_neither_stored_nor_shown(admin_client, rate_key, shown):
    @step(rate="shop", rate_key=rate_key)
    @sensitive_variables("marked")
    def ask(api_key, marked, url, account, shop):
        pass

    with override_belay(RATES={"shop": {"allowed": 1, "period": "1h", "per_key": True}}):
        research = deploy(lambda shop, token: ask(ACME, ACME, ACME, token, shop))
        research = research.using(meta={"tenant": "north"})
        _, waiting = (research.enqueue("south", "Acme's token") for _ in range(2))
        drain()
        wait_for_index(5)
        page = read(admin_client, job_url(waiting.id))
        assert f"The quota of 1 per 3,600 s is in use for “{shown}”." in page
    assert not [one for one in Step.objects.filter(job=waiting.id) if "Acme" in str(one.decoded_value)]


@release
def test_spent_cap_without_keys_is_a_problem_until_it_is_raised_or_resets(clock):
    call("day", "a")
    [problem] = find_problems()
    assert (problem.key, problem.level) == ("cap:day", "warning")
    assert "10 tokens a day is spent, until 2040-01-11 00:00 UTC" in problem.text
    rates.put("day", tokens=11)
    assert find_problems() == []
    rates.put("day")
    clock.advance(86_400)
    assert find_problems() == []


@release
def test_tokens_are_shown_and_named_as_the_cause(admin_client):
    job_id = call("gpt", *"abc")
    assert "The quota of 25 tokens per 3,600 s is in use." in read(admin_client, job_url(job_id))
    assert "gpt 2 of 500 per 3,600 s 20 of 25 tokens per 3,600 s 0 of 3 running 1 24 min" in read(
        admin_client, OVERVIEW
    )
    found = [
        one for one in json.loads(command("belay_stats", "--format=json"))["rates"] if one["name"] == "gpt"
    ]
    assert [(one["unit"], one["used"], one["allowed"]) for one in found] == [
        ("calls", 2, 500),
        ("tokens", 20, 25),
        ("running", 0, 3),
    ]


@release
def test_pause_is_named_as_the_cause(admin_client):
    def refuse(tenant):
        raise RetryAfter(600)

    assert "RetryAfter has paused it for another 10 min." in read(
        admin_client, job_url(call("gpt", *"ab", work=refuse))
    )


@release
@pytest.mark.parametrize("name", ["gpt", "own"])
def test_running_calls_are_counted(clock, name):
    def count(tenant=None):
        wait_for_index(5)
        [usage] = (one for one in read_usage(clock.now()) if one.name == name)
        done.extend(used for quota, used in usage.used.items() if quota.unit == "running")

    call(name, "a", work=count)
    count()
    assert done == [1, 0]


@release
def test_metrics_show_the_busiest_key_with_its_own_amount(admin_client):
    rates.put("plan", key="a", usd="7.5")
    call("plan", *"aaab")
    assert "Busiest key: $3.00 of $7.50 a month" in read(admin_client, OVERVIEW)
    registry, labels = CollectorRegistry(), {"rate": "plan", "unit": "usd", "period": "monthly"}
    registry.register(BelayCollector())
    assert [registry.get_sample_value(f"belay_rate_{name}", labels) for name in ("used", "allowed")] == [
        3,
        7.5,
    ]


def test_usage_of_each_key_and_period(admin_client, clock):
    call("plan", ACME, ACME, 7)
    clock.advance(31 * 86_400)
    call("plan", 7)
    assert f"Key Cost Tokens {ACME} $2.00 20 7 $1.00 10" in read(admin_client, cap_url("plan"), on="2040-01")
    assert "Key Cost Tokens Amount 7 $1.00 10 $2.00" in read(admin_client, cap_url("plan"))
    assert "Acme" not in read(admin_client, cap_url("plan"), on="2040-01-05", q="7")
    assert "is not a period" in read(admin_client, cap_url("plan"), on="soon")
    usage = json.loads(command("belay_rate", "usage", "plan", "--on", "2040-01", "--format=json"))["usage"]
    assert [(one["key"], one["period"], one["usd"], one["tokens"]) for one in usage] == [
        (ACME, "2040-01", "2", 20),
        ("7", "2040-01", "1", 10),
    ]
    assert command("belay_rate", "usage", "plan", "--key", "7").endswith("7 2040-02 1 10 2")
    for arguments, error in (["gpt"], "not a cap"), (["day", "--on", "2040-01"], "not a period"):
        with pytest.raises(CommandError, match=error):
            command("belay_rate", "usage", *arguments)


@pytest.mark.release
@pytest.mark.parametrize("is_listed", [True, pytest.param(False, marks=release)])
def test_operator_raises_a_cap(is_listed):
    call("plan", *[ACME] * 4)
    operator = user_with("view_job", "view_job_payload", "change_queue")
    url = cap_url("plan") + (f"?edit={LimitKey('plan', ACME).key_hash}" if is_listed else "")
    assert url in operator.get(cap_url("plan")).content.decode()
    key = {} if is_listed else {"key": ACME}
    assert operator.post(url, {**key, "amount": "-1"}).context["form"].errors.keys() == {"amount"}
    assert "Amount set to $3.00." in page_text(operator.post(url, {**key, "amount": "$3"}, follow=True))
    drain()
    assert len(done) == 3
    assert "reset to the setting" in page_text(operator.post(url, {**key, "amount": ""}, follow=True))
    assert f"{ACME} spent $3.00 30 $2.00" in read(operator, cap_url("plan"))
    assert not [entry for entry in LogEntry.objects.values_list() if "Acme" in str(entry)]


def test_permissions(admin_client):
    viewer, reader = (
        user_with("view_job", "change_queue"),
        user_with("view_job", "view_job_payload", name="reader"),
    )
    assert [viewer.get(cap_url(name)).status_code for name in ("plan", "day", "gpt")] == [403, 200, 404]
    assert [cap_url("plan") in one.get(OVERVIEW).content.decode() for one in (viewer, reader)] == [
        False,
        True,
    ]
    for user in (viewer, reader):
        assert user.post(cap_url("plan"), {"key": "a", "amount": "9"}).status_code == 403
    assert user_with("change_queue", name="blind").get(cap_url("day")).status_code == 403
    assert "No entries." in read(admin_client, cap_url("plan"))
