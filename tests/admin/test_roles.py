"""The ``belay_roles`` command."""

from __future__ import annotations

import json
from io import StringIO
from typing import Any

import pytest
from django.contrib.auth.models import Group, Permission
from django.core.management import CommandError, call_command
from django.db import ProgrammingError

from django_belay.admin.actions.definitions import ACTIONS
from tests.project_kind import User

pytestmark = pytest.mark.django_db


def roles(*arguments: str) -> str:
    out = StringIO()
    call_command("belay_roles", *arguments, stdout=out)
    return out.getvalue()


def member_of(name: str) -> Any:
    user = User.objects.create_user(name)
    user.groups.add(Group.objects.get(name=name))
    return user


def test_viewer_and_operator_permissions() -> None:
    roles()
    viewer, operator = member_of("belay viewers"), member_of("belay operators")
    assert viewer.has_perms(["belay.view_job", "belay.view_queue", "belay.view_cron"])
    assert not viewer.has_perm("belay.view_job_payload")
    assert not any(viewer.has_perm(f"belay.{action.permission}") for action in ACTIONS.values())
    denied = {
        action.name for action in ACTIONS.values() if not operator.has_perm(f"belay.{action.permission}")
    }
    assert denied == {"replay", "erase"}
    assert operator.has_perms(
        ["belay.change_queue", "belay.change_cron", "belay.run_cron", "belay.view_job_payload"]
    )


def test_dry_run_reports_without_saving() -> None:
    output = roles("--dry-run")
    assert not Group.objects.exists()
    assert roles() == output.replace("Would add", "Added")


def test_rerun_adds_missing_permissions_and_keeps_others() -> None:
    roles("--viewers", "watch")
    group = Group.objects.get(name="watch")
    group.permissions.remove(Permission.objects.get(codename="view_queue"))
    group.permissions.add(Permission.objects.get(codename="erase_payload"))
    assert "Added permissions to group 'watch': belay.view_queue\n" in roles("--viewers", "watch")
    assert roles("--viewers", "watch").count("is up to date") == 2
    assert group.permissions.filter(codename="erase_payload").exists()
    (line, _) = roles("--viewers", "watch", "--format", "json").splitlines()
    assert json.loads(line) == {"group": "watch", "added": [], "dry_run": False}


def test_same_name_for_both_groups_is_rejected() -> None:
    with pytest.raises(CommandError, match="different groups"):
        roles("--viewers", "x", "--operators", "x")


@pytest.mark.release
def test_missing_tables_suggest_migrate(monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(*_: object, **__: object) -> None:
        raise ProgrammingError('relation "auth_permission" does not exist')

    monkeypatch.setattr(Permission.objects, "filter", fail)
    with pytest.raises(CommandError, match=r"manage\.py migrate"):
        roles()
