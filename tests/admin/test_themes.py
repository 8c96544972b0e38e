"""The pages under each admin theme, and on admin sites other than the default one."""

from __future__ import annotations

import re
from types import ModuleType
from typing import Any

import pytest
from django import urls as django_urls
from django.contrib import admin
from django.test import Client

from django_belay import Workflow, schedules
from django_belay.admin import register
from django_belay.admin.job import JobAdmin
from django_belay.admin.urls import page_url
from django_belay.inspection.waiting import wait_for_index
from django_belay.models import Cron, Job, Overview, Queue
from tests.admin.helpers import make_failed_job, signed_state, user_with
from tests.admin.themes import THEMES, use_theme
from tests.app import jobs
from tests.project_kind import ADMIN

pytestmark = pytest.mark.django_db(transaction=True)

ABSOLUTE_URL = re.compile(r'(?:href|action|data-belay-follow|data-next)="(/(?!static/)[^"]+)"')


def navigation(page: Any) -> list[str]:
    (row,) = re.findall(r'<nav class="belay-nav".*?</nav>', page.content.decode(), re.DOTALL)
    return re.findall(r"<a [^>]+>(\w+)", row)


@pytest.mark.release
@pytest.mark.parametrize(
    ("theme", "sites"),
    [
        ("django", ("admin", "ops")),
        ("django", ("ops",)),
        *((theme, ("admin", "ops")) for theme in THEMES if theme != "django"),
    ],
)
def test_pages_stay_in_their_site(
    admin_client: Client, monkeypatch: pytest.MonkeyPatch, theme: str, sites: tuple[str, ...]
) -> None:
    failed = make_failed_job()
    flow = Workflow("release")
    flow.add("build", jobs.plain, 1)
    workflow = flow.enqueue().id
    schedules.put("nightly", "0 3 * * *", jobs.plain, {"number": 1}, timezone="UTC")
    wait_for_index()

    def check(path: str, data: dict[str, Any] | None = None) -> Any:
        url = f"/ops/belay/{path}"
        page = admin_client.get(url) if data is None else admin_client.post(url, data, follow=True)
        assert page.status_code == 200, path
        redirects = [target for target, _status in getattr(page, "redirect_chain", [])]
        urls = [*ABSOLUTE_URL.findall(page.content.decode()), *redirects]
        assert urls, path
        assert [url for url in urls if not url.startswith("/ops/")] == [], path
        return page

    with use_theme(theme, sites):
        for path in (
            *("overview/", "failure/", "approval/", "history/", "job/", "job/?q=nothing", "workflowlist/"),
            *(f"job/{failed}/change/", f"job/{failed}/tree/", f"job/workflow/?id={workflow}"),
            *("queue/", "queue/default/change/", "cron/", "cron/add/", "cron/nightly/change/"),
        ):
            page = check(path)
            assert navigation(page)[:5] == ["Overview", "Failures", "Approvals", "History", "Jobs"]
            assert theme == "django" or f"/static/{theme}/" in page.content.decode()
        check("overview/part/")
        check(f"job/{failed}/progress/")
        check("queue/default/do/pause/", {})
        assert "Queue paused." in check("queue/default/do/pause/", {"sure": "1"}).content.decode()
        confirmation = check("job/", {"action": "retry", "_selected_action": failed})
        with monkeypatch.context() as patch:
            patch.setattr("django_belay.admin.actions.views.advance", lambda *args: True)
            progress = check("job/act/retry/", {"run": signed_state(confirmation)})
        assert check("job/act/retry/", {"run": signed_state(progress)}).redirect_chain
        for name in (f"job/{failed}", "queue/default", "cron/nightly"):
            check(f"{name}/history/")
        assert page_url("job_changelist") == f"/{sites[0]}/belay/job/"  # The last request is forgotten.


def test_navigation_lists_only_permitted_pages() -> None:
    client = user_with("view_queue")
    assert navigation(client.get(f"{ADMIN}belay/queue/")) == ["Queues"]


def test_register_keeps_a_custom_model_admin() -> None:
    class CustomJobAdmin(JobAdmin):
        list_per_page = 20

    site = admin.AdminSite(name="custom")
    site.register(Job, CustomJobAdmin)
    register(site)
    assert isinstance(site.get_model_admin(Job), CustomJobAdmin)
    assert site.is_registered(Queue)


def test_site_with_only_the_pages_of_the_first_release(admin_client: Client, settings: Any) -> None:
    site = admin.AdminSite(name="ops")
    for model in (Overview, Job, Queue, Cron):
        site.register(model, type(admin.site.get_model_admin(model)))
    urls = ModuleType("urls")
    urls.urlpatterns = [django_urls.path("ops/", site.urls)]
    settings.ROOT_URLCONF = urls
    for _ in range(3):
        make_failed_job()
    wait_for_index()
    page = admin_client.get("/ops/belay/overview/")
    assert navigation(page) == ["Overview", "Jobs", "Queues", "Schedules"]
    assert (
        '"/ops/belay/job/?state=failing&amp;kind=belay_testapp.echo">View failures' in page.content.decode()
    )
