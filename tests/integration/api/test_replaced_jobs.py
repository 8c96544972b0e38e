"""What an operator is told about a job that a newer call has replaced, and which retries leave it alone."""

from io import StringIO

import pytest
from django.core.management import call_command

from django_belay import Unique, bulk, job
from django_belay.explanation.facts import JobFacts
from django_belay.explanation.relatives import list_fork_warnings
from django_belay.explanation.style import Style
from django_belay.inspection.waiting import wait_for_index
from django_belay.records.retry_reasons import SUPERSEDED_REASON
from django_belay.testing import drain

pytestmark = pytest.mark.django_db


@job(kind="replaced.extract")
def extract(ctx, is_slow: bool) -> None:
    if is_slow:
        ctx.wait_signal("go")


@job(kind="replaced.upload", unique=Unique("document", replace=True), deadline="1h", meta={"plan": "free"})
def upload(ctx, is_slow: bool) -> None:
    ctx.call(extract, is_slow)


@pytest.fixture
def uploads():
    old = upload.enqueue(is_slow=True)
    drain()
    new = upload.enqueue(is_slow=False)
    drain()
    assert [one.refresh().state for one in (old, new)] == ["cancelled", "succeeded"]
    wait_for_index()
    return old, new


def belay_jobs(*arguments):
    output = StringIO()
    call_command("belay_jobs", *map(str, arguments), stdout=output, stderr=output)
    return " ".join(output.getvalue().split())


def test_a_group_retry_skips_a_replaced_job_and_its_children(uploads):
    old, new = uploads
    results = bulk.retry(bulk.where(states=["cancelled"]))
    reason = f"that could overwrite the work of job {new.id}, which replaced it"
    assert [result.reason for result in results] == [reason, reason]
    assert old.refresh().state == "cancelled"


@pytest.mark.first_case
@pytest.mark.parametrize("flags", [[], ["--children"]])
def test_a_replaced_job_is_retried_by_its_id_with_a_warning(uploads, flags):
    old, new = uploads
    assert f"could overwrite the newer work of job {new.id}" in belay_jobs("retry", old.id, *flags)
    assert old.refresh().state == "ready"


def test_a_call_that_was_replaced_before_it_started_is_not_retried():
    upload.enqueue(is_slow=True)
    drain()
    waiting = upload.enqueue(is_slow=True)
    upload.enqueue(is_slow=False)
    drain()
    assert waiting.retry().reason == SUPERSEDED_REASON


def test_the_report_leads_to_the_newer_job(uploads):
    old, new = uploads
    report = belay_jobs("show", old.id)
    assert f"belay_jobs show {new.id} " in report
    assert "belay_jobs retry" not in report
    assert 'Meta {"plan": "free"} ' in report


@pytest.mark.parametrize("is_frozen", [False, True])
def test_a_fork_of_a_replaced_job_names_the_newer_one(is_frozen):
    old = upload.enqueue(is_slow=True)
    drain()
    if is_frozen:  # The newer call then waits for it.
        old.freeze()
    new = upload.enqueue(is_slow=False)
    drain()
    wait_for_index()
    for handle in old, new:
        facts = JobFacts.of_row(handle.refresh().job, with_payloads=True)
        warnings = " ".join(list_fork_warnings(facts, Style()))
        assert (f"A newer call, job {new.id}," in warnings) == (handle is old)
