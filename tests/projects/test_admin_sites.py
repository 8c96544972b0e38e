"""The admin pages in projects that replace the default admin site at startup."""

import pytest

from tests.projects.admin_sites_helpers import SETTINGS

SITE = """
from django.contrib import admin
from django.contrib.admin import apps

class ShopSite(admin.AdminSite):
    site_header = "Shop staff"

class ShopConfig(apps.AdminConfig):
    default_site = "shop_admin.ShopSite"
"""


@pytest.mark.parametrize(
    ("apps", "marker"),
    [(["unfold", "django.contrib.admin"], "unfold-theme-colors"), (["shop_admin.ShopConfig"], "Shop staff")],
)
def test_pages_are_on_the_replaced_site(project, apps, marker):
    project.write("shop_admin.py", SITE)
    project.create(settings=SETTINGS.format(apps=apps))
    output = project.python(f"""
        from django.contrib.auth.models import User
        from django.test import Client
        browser = Client()
        browser.force_login(User.objects.create_superuser("operator"))
        for path in ("overview", "failure", "approval", "history", "job", "queue", "cron/add"):
            page = browser.get(f"/admin/belay/{{path}}/")
            print(page.status_code, {marker!r} in page.content.decode())
    """)
    assert output.splitlines() == ["200 True"] * 7
