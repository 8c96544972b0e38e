"""The overview and the job page explain the jobs that a mismatch froze, and one action resumes a group."""

import html
import re

from django.urls import reverse

from tests.admin.detail_helpers import in_order, read
from tests.admin.helpers import act, confirm, page_text
from tests.admin.repair_helpers import buttons
from tests.integration.api import frozen_mismatches_helpers as frozen
from tests.integration.api.conftest import restore_registry  # noqa: F401 - a fixture
from tests.integration.api.programs import start

clock = frozen.clock


def test_link_of_a_problem_leads_to_its_group(admin_client):
    by_operator = start(frozen.buy)
    by_operator.freeze()
    group = [frozen.break_job(), frozen.break_job()]
    other = frozen.break_job(new=lambda ctx: None)
    overview = admin_client.get(reverse("admin:belay_overview")).content.decode()
    query = html.unescape(re.search(r'\?(state=mismatched[^"]*)"', overview)[1])
    assert "frozen by a mismatch" in page_text(
        admin_client.get(f"{reverse('admin:belay_job_changelist')}?{query}")
    )
    page = act(admin_client, "unfreeze", query=query)
    assert confirm(admin_client, "unfreeze", page) == ["2 jobs were unfrozen."]
    assert [one.refresh().state for one in (*group, other, by_operator)] == [
        "ready",
        "ready",
        "paused",
        "paused",
    ]
    page = act(admin_client, "unfreeze", query="state=mismatched")
    assert confirm(admin_client, "unfreeze", page) == ["1 job was unfrozen."]


def test_job_page_advises_resuming_first(admin_client):
    handle = frozen.break_job()
    assert in_order(
        html.unescape(read(admin_client, handle.id)),
        "Frozen because its code doesn't match", "It called step 'screen#1'", "Roll back or fix the code",
        "Cancelling it runs its compensations",
    )  # fmt: skip
    assert buttons(admin_client, handle.id)[0] == ["Unfreeze", "Cancel"]


def test_pages_say_frozen(admin_client):
    handle = frozen.break_job()
    jobs = reverse("admin:belay_job_changelist")
    for url in (
        f"{jobs}?state=paused",
        f"{jobs}?state=frozen",
        reverse("admin:belay_job_change", args=[handle.id]),
        reverse("admin:belay_overview"),
    ):
        text = page_text(admin_client.get(url)).partition("All columns")[0].lower()
        assert ("frozen" in text, "paused" in text, "programs.main" in text) == (True, False, True), url
    assert [job.pk for job in admin_client.get(f"{jobs}?state=frozen").context["cl"].result_list] == [
        handle.id
    ]
