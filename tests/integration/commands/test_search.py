"""The ``--search`` filter of ``belay_jobs``."""

from __future__ import annotations

import json
from io import StringIO

import pytest
from django.core.management import CommandError, call_command

from django_belay import client
from django_belay.management.commands import belay_jobs
from tests.app import jobs

pytestmark = pytest.mark.django_db(transaction=True)


def run(*arguments: object) -> list[int]:
    out = StringIO()
    call_command("belay_jobs", *arguments, "--format", "json", stdout=out)
    return [job["id"] for job in json.loads(out.getvalue())["jobs"]]


def test_search_combines_with_filters_and_pages(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(belay_jobs, "PAGE", 1)
    exact, longer, _other = (jobs.echo.enqueue(value).id for value in (4711, "order 4711", 47110))
    receipt = jobs.send_receipt.enqueue(4711).id
    assert run("list", "--search", "4711") == [receipt, longer, exact]
    assert run("list", "--search", "value=4711") == [exact]
    assert run("list", "--search", "4711", "--queue", "mail", "--since", "1h") == [receipt]
    assert run("list", "--search", "4711", "--before", receipt, "--limit", 1) == [longer]
    assert run("list", "--search", "4711", "--state", "failed,retrying") == []


def test_action_changes_only_the_matching_jobs() -> None:
    match, other = jobs.echo.enqueue(4711).id, jobs.echo.enqueue(47110).id
    assert run("cancel", "--search", "value=4711", "--dry-run") == [match]
    assert run("cancel", "--search", "value=4711") == [match]
    assert run("cancel", "--search", "value=4711") == []
    assert [client.get(job_id).state for job_id in (match, other)] == ["cancelled", "ready"]


@pytest.mark.first_case
@pytest.mark.parametrize(
    "text", ["", " ", '""', "a\0", "\udcff", "n=1 " * 21, ",", "“”", pytest.param("a" * 2001, id="long")]
)
def test_invalid_search_changes_nothing(text: str) -> None:
    job = jobs.echo.enqueue(1)
    with pytest.raises(CommandError, match="Invalid --search"):
        run("cancel", "--search", text, "--state", "ready")
    assert client.get(job.id).state == "ready"
