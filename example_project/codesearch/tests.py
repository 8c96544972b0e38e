"""Run these tests with ``python3 -m example_project test example_project``.

``drain()`` runs jobs in the test process, and a simulated clock skips ahead to timeouts and scheduled runs.
"""

from __future__ import annotations

import os
import tempfile
from datetime import timedelta
from pathlib import Path
from unittest import mock

from django.contrib.auth.models import Permission, User
from django.test import Client, TestCase
from django.urls import reverse

from django_belay import approvals, client, schedules
from django_belay.exceptions import ApprovalNotPending
from django_belay.testing import BelayTestMixin

from . import building, source
from .jobs import (
    APPROVAL_TIMEOUT,
    SCHEDULE,
    build_index,
    describe_package,
    index_package,
    refresh_index,
    schedule_refresh,
)
from .models import IndexVersion, Posting
from .search import find, published_version, recent_versions

FILES = {
    "apps.py": "alpha beta",
    "db/models/query.py": "alpha alpha gamma",
    "db/models/sql/where.py": "gamma",
    "db/models/empty.py": "",
    "db/models/void.py": "",
}


class IndexTestCase(BelayTestMixin, TestCase):
    """A test case that indexes a small temporary directory instead of Django's source."""

    def setUp(self) -> None:
        super().setUp()
        self.folder = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.enterContext(mock.patch.dict(os.environ, {source.ROOT_VARIABLE: str(self.folder)}))
        for path, text in FILES.items():
            self.write(path, text)

    def write(self, path: str, text: str) -> None:
        (self.folder / path).parent.mkdir(parents=True, exist_ok=True)
        (self.folder / path).write_text(text, encoding="utf-8")

    def build(self) -> IndexVersion:
        """Build a version and leave it waiting for approval."""
        handle = build_index.enqueue()
        self.drain(raise_failures=True)
        return IndexVersion.objects.get(job_id=handle.id)

    def send_decision(self, version: IndexVersion, *, approved: bool, by: str) -> None:
        (approvals.approve if approved else approvals.reject)(version.job_id, by=by)
        self.drain(raise_failures=True)
        version.refresh_from_db()

    def publish(self) -> IndexVersion:
        version = self.build()
        self.send_decision(version, approved=True, by="ann")
        return version


class BuildTests(IndexTestCase):
    def test_build_adds_up_one_child_job_per_package(self) -> None:
        version = self.build()
        self.assertEnqueued(index_package, count=2)
        self.assertEnqueued(index_package, version=version.pk, package="django", files=["apps.py"])
        self.assertEqual((version.state, version.files, version.terms), ("waiting", 5, 6))
        self.assertEqual(building.count_rows(version), {"files": 5, "terms": 6})

    def test_version_is_searchable_only_after_approval(self) -> None:
        version = self.build()
        self.assertEqual(find("alpha"), [])
        self.send_decision(version, approved=True, by="ann")
        self.assertEqual((version.state, version.decided_by), ("published", "ann"))
        self.assertEqual(
            [(hit.path, hit.count) for hit in find("alpha")], [("db/models/query.py", 2), ("apps.py", 1)]
        )

    def test_discarding_keeps_the_published_version(self) -> None:
        first = self.publish()
        self.write("apps.py", "delta")
        second = self.build()
        self.send_decision(second, approved=False, by="bob")
        self.assertEqual((second.state, second.decided_by), ("discarded", "bob"))
        self.assertEqual(published_version(), first)

    def test_malformed_approval_does_not_publish(self) -> None:
        for payload in (True, {"approved": "yes"}, None):
            with self.subTest(payload=payload):
                version = self.build()
                client.signal(version.job_id, approvals.pending(version.job_id)[0].id, payload)
                with self.assertLogs("django_belay.worker", "WARNING"):
                    self.drain(raise_failures=True)
                version.refresh_from_db()
                self.assertEqual(version.state, "waiting")

    def test_unreviewed_version_expires(self) -> None:
        clock = self.stop_clock()
        version = self.build()
        clock.advance(APPROVAL_TIMEOUT - timedelta(minutes=1))
        self.assertEqual(len(self.drain()), 0)
        clock.advance(timedelta(minutes=2))
        self.drain(raise_failures=True)
        version.refresh_from_db()
        self.assertEqual(version.state, "expired")
        with self.assertRaises(ApprovalNotPending):  # noqa: PT027
            approvals.approve(version.job_id, by="ann")

    def test_retry_skips_files_that_are_already_indexed(self) -> None:
        read = mock.Mock(side_effect=source.read)
        bulk_create = mock.Mock(
            side_effect=[OSError("disk"), *[mock.DEFAULT] * 9], wraps=Posting.objects.bulk_create
        )
        with (
            mock.patch.object(source, "read", read),
            mock.patch.object(Posting.objects, "bulk_create", bulk_create),
        ):
            handle = build_index.enqueue()
            with self.assertLogs("django_belay.worker", "WARNING"):
                self.drain(with_scheduled=True)
        version = IndexVersion.objects.get(job_id=handle.id)
        self.assertEqual((version.state, version.files, version.terms), ("waiting", 5, 6))
        self.assertEqual(read.call_count, len(FILES) + 1)  # Only the failed file is read twice.
        self.assertEqual(building.count_rows(version), {"files": 5, "terms": 6})

    def test_one_build_at_a_time(self) -> None:
        version = self.build()
        self.assertEqual(build_index.enqueue().id, version.job_id)
        self.send_decision(version, approved=True, by="ann")
        self.assertFalse(build_index.enqueue().duplicate)


class RefreshTests(IndexTestCase):
    def refresh(self) -> dict:
        handle = refresh_index.enqueue()
        self.drain(raise_failures=True)
        return handle.result(timeout=0)

    def test_no_build_without_changes(self) -> None:
        self.publish()
        self.assertEqual(self.refresh(), {"changes": 0, "build": None})

    def test_only_changed_files_are_indexed(self) -> None:
        first = self.publish()
        self.write("apps.py", "alpha beta delta")
        self.write("core/new.py", "delta")
        (self.folder / "db/models/sql/where.py").unlink()
        with mock.patch.object(source, "read", side_effect=source.read) as read:
            result = self.refresh()
        self.assertEqual(result["changes"], 3)
        self.assertEqual({call.args[0] for call in read.call_args_list}, {"apps.py", "core/new.py"})
        second = IndexVersion.objects.get(job_id=result["build"])
        self.assertEqual((second.files, second.files_indexed, second.terms), (5, 2, 7))
        self.assertEqual(building.count_rows(second), {"files": 5, "terms": 7})
        self.assertEqual(building.count_rows(first), {"files": 5, "terms": 6})
        self.send_decision(second, approved=True, by="ann")
        self.assertEqual([hit.path for hit in find("delta")], ["apps.py", "core/new.py"])
        self.assertEqual([hit.path for hit in find("gamma")], ["db/models/query.py"])

    def test_deleted_file_triggers_a_build(self) -> None:
        self.publish()
        (self.folder / "apps.py").unlink()
        version = IndexVersion.objects.get(job_id=self.refresh()["build"])
        self.assertEqual((version.state, version.files, version.files_indexed), ("waiting", 4, 0))

    def test_schedule_runs_once_per_night(self) -> None:
        clock = self.stop_clock()
        schedule_refresh()
        crons = self.watch_crons()
        night = schedules.next_runs(SCHEDULE, count=1)[0]
        clock.set(night - timedelta(minutes=1))
        self.assertEqual(crons.fire(), [])
        clock.set(night)
        self.assertEqual(len(crons.fire()), 1)
        clock.advance(timedelta(hours=12))
        self.assertEqual(crons.fire(), [])
        self.drain(raise_failures=True)
        self.assertEqual(IndexVersion.objects.get().files, 5)


class PageTests(IndexTestCase):
    def log_in(self, *, can_approve: bool = True) -> None:
        user = User.objects.create_user("ann")
        if can_approve:
            user.user_permissions.add(Permission.objects.get(codename="approve_index"))
        self.client.force_login(user)

    def decide(self, version: IndexVersion, decision: str = "approve"):
        return self.client.post(reverse("decide", args=[version.pk]), {"decision": decision}, follow=True)

    def test_search_shows_files_and_states(self) -> None:
        self.publish()
        page = self.client.get(reverse("search"), {"q": "Alpha"})
        self.assertContains(page, "db/models/query.py")
        self.assertContains(page, "published")

    def test_search_without_an_index(self) -> None:
        self.assertContains(self.client.get(reverse("search"), {"q": "alpha"}), "No index is published yet")

    def test_approve(self) -> None:
        version = self.build()
        self.log_in()
        self.assertContains(self.client.get(reverse("search")), f"Approve index {version.pk}")
        self.assertContains(self.decide(version), f"A worker will approve index {version.pk}")
        self.drain(raise_failures=True)
        version.refresh_from_db()
        self.assertEqual((version.state, version.decided_by), ("published", "ann"))
        self.assertContains(self.decide(version), "is not waiting for approval (published)")

    def test_discard(self) -> None:
        version = self.build()
        self.log_in()
        self.decide(version, "discard")
        self.drain(raise_failures=True)
        version.refresh_from_db()
        self.assertEqual(version.state, "discarded")

    def test_decision_requires_permission(self) -> None:
        version = self.build()
        self.assertContains(self.client.get(reverse("search")), "Log in to approve")
        self.assertRedirects(
            self.client.post(reverse("decide", args=[version.pk]), {"decision": "approve"}),
            f"{reverse('admin:login')}?next={reverse('decide', args=[version.pk])}",
        )
        self.log_in(can_approve=False)
        self.assertNotContains(self.client.get(reverse("search")), "<button name")
        self.assertEqual(self.decide(version).status_code, 403)
        self.assertEqual(len(self.drain()), 0)

    def test_decision_requires_a_valid_post_with_csrf_token(self) -> None:
        version = self.build()
        self.log_in()
        self.assertEqual(self.client.get(reverse("decide", args=[version.pk])).status_code, 405)
        self.assertEqual(self.decide(version, "perhaps").status_code, 400)
        csrf_client = Client(enforce_csrf_checks=True)
        csrf_client.force_login(User.objects.get(username="ann"))
        response = csrf_client.post(reverse("decide", args=[version.pk]), {"decision": "approve"})
        self.assertEqual(response.status_code, 403)
        self.assertEqual(len(self.drain()), 0)

    def test_failed_build_is_marked_and_can_be_retried(self) -> None:
        handle = build_index.using(max_attempts=1).enqueue()
        with (
            mock.patch.object(building, "store_totals", side_effect=OSError),
            self.assertLogs("django_belay"),
        ):
            self.drain()
        self.assertEqual(recent_versions()[0].status, "build failed")
        handle.retry()
        self.assertEqual(recent_versions()[0].status, "building again")
        self.drain(raise_failures=True)
        self.assertEqual(recent_versions()[0].status, "waiting for approval")

    def test_cancelled_build_cannot_be_approved(self) -> None:
        version = self.build()
        client.cancel(version.job_id, reason="no")
        self.assertEqual(recent_versions()[0].status, "build stopped")
        self.log_in()
        self.assertNotContains(self.client.get(reverse("search")), "<button name")
        self.assertContains(self.decide(version), "is not waiting for approval (build stopped)")


class DescribeTests(IndexTestCase):
    def test_cost_is_recorded(self) -> None:
        self.write("apps.py", '"""Holds apps."""\n' + "x " * 1000)
        handle = describe_package.enqueue(package="django", files=["apps.py"])
        self.drain(raise_failures=True)
        self.assertEqual(handle.result()["described"], 1)
        self.assertGreater(handle.job.spent_usd_micros, 2000)

    def test_job_fails_when_over_budget(self) -> None:
        self.write("apps.py", "x " * 20_000)
        handle = describe_package.enqueue(package="django", files=["apps.py", "db/models/query.py"])
        self.drain()
        self.assertEqual((handle.refresh().state, handle.steps()[-1].name), ("failed", "summarize#1/model#2"))
