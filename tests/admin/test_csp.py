"""Every script and style sheet has the request's nonce, if there is one."""

import re
from pathlib import Path

import pytest
from django.urls import reverse

import django_belay
from tests.admin.csp_helpers import nonces  # noqa: F401 - a fixture

ASSET = re.compile(r"<(?:script|style|link rel=.stylesheet)[^>]*>")


def test_every_template_passes_the_nonce():
    templates = Path(django_belay.__file__).with_name("templates").rglob("*.html")
    text = "".join(path.read_text(encoding="utf-8") for path in templates)
    assert len(ASSET.findall(text)) > 10
    assert [tag for tag in ASSET.findall(text) if "nonce.html" not in tag] == []
    assert re.findall(r' (?:style|on[a-z]+)="', text) == []


@pytest.mark.first_case
@pytest.mark.usefixtures("nonces")
@pytest.mark.parametrize("name", ["failure_changelist", "job_changelist", "cron_add"])
def test_page_has_the_nonce_of_its_policy(admin_client, name):
    page = admin_client.get(reverse(f"admin:belay_{name}"))
    nonce = re.search(r"'nonce-([^']+)'", page.headers["Content-Security-Policy"])[1]
    assert [tag for tag in ASSET.findall(page.text) if f'nonce="{nonce}"' not in tag] == []


def test_page_has_no_nonce_without_a_policy(admin_client):
    assert "nonce" not in admin_client.get(reverse("admin:belay_failure_changelist")).text
