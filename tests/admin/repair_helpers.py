"""Helpers that ``test_repair.py`` shares with other test modules."""

from __future__ import annotations

import re
from typing import Any

from django.test import Client
from django.urls import reverse

from django_belay import Cost, job, step
from django_belay.inspection.waiting import wait_for_index
from django_belay.testing import drain

calls: list[str] = []


@step(cost=Cost(usd="0.40", tokens=10))
def ask(topic: str) -> str:
    calls.append(topic)
    if topic == "fail" and calls.count(topic) == 1:
        raise ValueError(topic)
    return topic


@job(kind="repair.research", max_attempts=1)
def research(topics: list[str]) -> list[str]:
    return [ask(topic) for topic in topics]


def job_page(user: Client, job_id: int) -> Any:
    wait_for_index()
    return user.get(reverse("admin:belay_job_change", args=[job_id]))


def buttons(user: Client, job_id: int) -> tuple[list[str], list[str]]:
    context = job_page(user, job_id).context
    leading, other = (
        [button.label for button in context[f"{name}_buttons"]] for name in ("leading", "other")
    )
    return leading, other


def start(definition: Any, *args: Any, **options: Any) -> int:
    job_id: int = definition.using(**options).enqueue(*args).id
    drain()
    wait_for_index()
    return job_id


def fork_points(user: Client, job_id: int) -> list[str]:
    return re.findall(r'name="step" value="([^"]+)"', job_page(user, job_id).content.decode())
