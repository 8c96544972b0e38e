"""Whose permissions count in a tenant's schema. tests/projects/ repeats this with django-tenants itself."""

import re
from contextlib import nullcontext
from types import SimpleNamespace

import pytest
from django.contrib import admin
from django.contrib.auth.models import AnonymousUser, User
from django.core.exceptions import PermissionDenied
from django.db import connections
from django.test import RequestFactory

from django_belay import client, conf
from django_belay._api import access
from django_belay.admin.base import PAGE_MODELS
from django_belay.conf import tenants
from django_belay.contract.outcome import Awaiting
from django_belay.contrib.health import require_monitoring_access
from django_belay.contrib.sse import event_stream, job_status
from django_belay.management.mcp_server import Tools
from django_belay.records.tenancy import to_tenant_scope
from tests.admin.helpers import insert, run_action, user_with
from tests.integration.manual_worker import run, storage

AUTH = "django.contrib.auth"


@pytest.fixture
def request_in_north(monkeypatch, settings):
    """A superuser's request, with the connection as django-tenants' middleware leaves it."""
    monkeypatch.setattr(tenants, "is_installed", lambda: True)
    monkeypatch.setattr(connections["default"], "schema_name", "north", raising=False)
    settings.TENANT_APPS = [AUTH]
    request = RequestFactory().get("/", headers={"Authorization": "Bearer secret"})
    request.user = User(is_staff=True, is_superuser=True)
    return request


def multi_type(*apps):
    types = {"public": {"APPS": [AUTH]}, "basic": {"APPS": []}, "premium": {"APPS": apps}}
    return {"HAS_MULTI_TYPE_TENANTS": True, "TENANT_TYPES": types}


@pytest.mark.parametrize(
    ("changes", "counts"),
    [
        ({}, False),
        ({"TENANT_APPS": ["django.contrib.auth.apps.AuthConfig"]}, False),
        ({"TENANT_APPS": ["django.contrib.sessions"]}, True),
        (multi_type(AUTH), False),
        (multi_type(), True),
        ({"PUBLIC_SCHEMA_NAME": "north"}, True),
    ],
)
def test_shared_permissions_count_for_the_tenants_own_jobs(request_in_north, settings, changes, counts):
    for name, value in changes.items():
        setattr(settings, name, value)
    is_public = "PUBLIC_SCHEMA_NAME" in changes
    assert access.has_perm(request_in_north, "belay.view_job") is is_public
    with nullcontext() if counts else pytest.raises(PermissionDenied):
        assert access.require_perm_for_job(request_in_north, "belay.view_job") is is_public
    request_in_north.user = AnonymousUser()
    with pytest.raises(PermissionDenied):
        access.require_perm_for_job(request_in_north, "belay.view_job")


def test_tenant_with_its_own_users_and_shared_permissions(request_in_north, monkeypatch, settings):
    settings.TENANT_APPS = ["django.contrib.sessions"]
    monkeypatch.setattr(access, "settings", SimpleNamespace(AUTH_USER_MODEL="sessions.Member"))
    with pytest.raises(PermissionDenied):
        access.require_perm_for_job(request_in_north, "belay.view_job")


@pytest.mark.parametrize(("schemas", "counts"), [(["north"], True), (["*"], True), (["south"], False)])
def test_trusted_schemas(request_in_north, settings, schemas, counts):
    settings.BELAY = {**settings.BELAY, "TRUSTED_SCHEMAS": schemas}
    assert access.has_perm(request_in_north, "belay.view_job") is counts


def test_similar_settings_mean_nothing_without_django_tenants(request_in_north, monkeypatch):
    monkeypatch.setattr(tenants, "is_installed", lambda: False)
    assert access.has_perm(request_in_north, "belay.view_job")


def test_switching_to_the_public_schema_gives_a_tenants_user_no_access(request_in_north):
    connections["default"].schema_name = "public"
    assert access.has_perm(request_in_north, "belay.view_job")
    request_in_north.tenant = SimpleNamespace(schema_name="north")
    assert not access.has_perm(request_in_north, "belay.view_job")


@pytest.mark.parametrize("model", PAGE_MODELS)
def test_every_admin_url_rejects_a_tenants_user(request_in_north, model):
    model_admin = admin.site.get_model_admin(model)
    assert not model_admin.has_module_permission(request_in_north)
    assert not any(model_admin.get_model_perms(request_in_north).values())
    patterns = model_admin.urls
    assert patterns
    for pattern in patterns:
        with pytest.raises(PermissionDenied, match="TRUSTED_SCHEMAS"):
            pattern.callback(request_in_north)


@pytest.mark.parametrize("view", [job_status, event_stream])
@pytest.mark.parametrize("options", [{}, {"permission": "shop.follow_job"}])
def test_progress_views_reject_a_named_permission(request_in_north, view, options):
    with pytest.raises(PermissionDenied, match="TRUSTED_SCHEMAS"):
        view(request_in_north, 1, **options)


@pytest.mark.django_db(transaction=True)
def test_trusted_users_reach_every_tenant_but_their_code_does_not(request_in_north, settings):
    settings.BELAY = {**settings.BELAY, "TRUSTED_SCHEMAS": ["north"]}
    pk, browser = insert(meta={"$schema": "south"}), user_with("view_job", "cancel_job")
    assert client.find(pk) is None
    run_action(browser, "cancel", pk)
    assert b"cancelled" in job_status(request_in_north, pk).content
    assert b"cancelled" in b"".join(event_stream(request_in_north, pk))
    tools = Tools("staff")
    assert "cancelled" in tools.wrap(tools.get_job, "view_job")(pk)


@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("with_payloads", [False, True])
def test_page_shows_the_signals_of_the_jobs_tenant(with_payloads):
    pk, scope = insert(meta={"$schema": "south"}), "private-scope"
    run(Awaiting(scope=scope, name="paid", read_scopes=()))
    for schema in "north", "south":
        storage().put_signal(to_tenant_scope(scope, schema), f"from_{schema}", 1, now=conf.clock().now())
    browser = user_with("view_job", *["view_job_payload"] * with_payloads)
    page = browser.get(f"/admin/belay/job/{pk}/change/").text
    assert set(re.findall("from_(north|south)", page)) == {"south"}
    assert (scope in page) is with_payloads


def test_monitoring_accepts_only_the_token(request_in_north):
    require_monitoring_access(request_in_north, "secret")
    with pytest.raises(PermissionDenied, match="TRUSTED_SCHEMAS"):
        require_monitoring_access(request_in_north, None)
