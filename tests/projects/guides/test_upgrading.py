"""The upgrade guide runs as written."""

JOBS = """
    @job
    def add(a=1, b=2):
        return a + b
"""
SETTINGS = """
    INSTALLED_APPS += [f"django.contrib.{app}" for app in ("admin", "auth", "contenttypes", "staticfiles")]
    SILENCED_SYSTEM_CHECKS = [f"admin.E{number}" for number in range(403, 411)]
    STATIC_URL, STATIC_ROOT = "static/", BASE_DIR / "static"
"""


def test_upgrading(guide, project):
    guide.open("upgrading.md", jobs=JOBS, settings=SETTINGS)
    guide.execute("""
        from django.contrib.auth.models import Group, Permission
        call_command("belay_roles")
        Permission.objects.get(codename="dismiss_job").delete()
        operators = Group.objects.get(name="belay operators")
        operators.permissions.add(Permission.objects.get(codename="view_user"))
    """)
    guide.run_next()  # belay_replay
    [(index,)] = project.sql(
        "SELECT min(indexname) FROM pg_indexes WHERE tablename = 'belay_jobs' AND indexname LIKE 'belay_x_%'"
    )
    project.sql(f"DROP INDEX {index}")  # As if an older release had created the tables.
    assert index in guide.run_next()
    assert {"dismiss_job", "view_user"} <= set(guide("[p.codename for p in operators.permissions.all()]"))
    assert (project.path / "static/django_belay/admin.css").exists()
    assert guide("add.enqueue().result(timeout=90)") == 3


def test_upgrading_older(guide):
    guide.open("upgrading-older.md", jobs=JOBS)
    guide.run_next()  # The replacement for asyncio.wait_for().
    assert guide("asyncio.run(wait_for(asyncio.sleep(0, 'done'), 60))") == "done"
