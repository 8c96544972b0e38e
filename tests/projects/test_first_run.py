"""A project made by ``startproject``, on SQLite, with only ``django_belay`` added."""

import os
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from tests.integration.workers import stop_owner
from tests.projects.project import Project

ADD = "from django_belay import job\n\n@job\ndef add(a: int, b: int):\n    return a + b\n"
TESTS = """
    from django.contrib.auth.models import User
    from django.db import transaction
    from django.test import TestCase, TransactionTestCase
    from django_belay.models import Job
    from django_belay.testing import BelayTestMixin, drain
    from shop.tasks import add

    class Isolated:
        initial = 0

        def test_first(self):
            self.assertEqual(Job.objects.count(), self.initial)
            with transaction.atomic():
                handle = add.enqueue(1, 2)
            self.assertEqual(Job.objects.count(), self.initial + 1)
            self.assertEqual(len(drain()), self.initial + 1)
            self.assertEqual(handle.result(), 3)
            self.client.force_login(User.objects.create_superuser("admin"))
            self.assertContains(self.client.get(f"/admin/belay/job/{handle.id}/change/"), "shop.add")

        def test_second(self):
            self.test_first()

    class Plain(Isolated, TestCase):
        pass

    class Committing(Isolated, TransactionTestCase):
        pass

    class ClassData(Isolated, TestCase):
        initial = 2

        @classmethod
        def setUpTestData(cls):
            add.enqueue(3, 4)
            with transaction.atomic():
                add.enqueue(5, 6)

    class WithMixin(BelayTestMixin, ClassData):
        pass

    def test_function(db, belay_drain):
        add.enqueue(1, 2)
        assert len(belay_drain()) == Job.objects.succeeded().count() == 1
"""


@pytest.fixture
def stock():
    """The project is on tmpfs where available, in a path too long for a Unix socket address."""
    with tempfile.TemporaryDirectory(dir="/dev/shm" if os.path.isdir("/dev/shm") else None) as root:
        project = Project(Path(root) / ("long name " * 12 + "é"), database=None)
        project.path.mkdir()
        run_module(project, "django", "startproject", "config", ".")
        with (project.path / "config/settings.py").open("a") as settings:
            settings.write('INSTALLED_APPS += ["django_belay", "shop"]\n')
        project.write("shop/__init__.py")
        project.write("shop/tasks.py", ADD)
        project.write_jobs("")
        yield project
        project.close()
        stop_owner(project.path / "db.sqlite3.belay")


def run_module(project, *arguments):
    command = [sys.executable, "-m", *arguments]
    done = subprocess.run(command, cwd=project.path, env=project.environment, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def test_enqueue_worker_admin_and_data_commands(stock):
    stock.python("from shop.tasks import add; add.enqueue(1, 2)")
    assert (stock.path / "db.sqlite3.belay/store").is_dir()
    stock.work()
    stock.python("""
        import asyncio
        from django.contrib.auth.models import User
        from django.core.management import call_command
        from django.db import connections
        from django.test import Client, override_settings
        from django_belay.inspection.waiting import wait_for_index
        from django_belay.models import Job
        from shop.tasks import add

        call_command("migrate")
        call_command("makemigrations", check=True)
        User.objects.create_superuser("admin")
        call_command("dumpdata", output="dump.json", natural_primary=True, natural_foreign=True)
        call_command("flush", interactive=False)
        call_command("loaddata", "dump.json")
        with override_settings(DATABASE_ROUTERS=[]):
            pass

        assert wait_for_index(30)
        done = asyncio.run(Job.objects.aget())
        assert done.decoded_result == 3
        browser = Client(SERVER_NAME="localhost")
        browser.force_login(User.objects.get())
        for page in ("overview/", "queue/", "cron/"):
            assert browser.get("/admin/belay/" + page).status_code == 200, page
        link = f"/admin/belay/job/{done.id}/change/"
        assert "shop.add" in browser.get(link).text
        assert link in browser.get("/admin/belay/job/?inserted_at__range__gte_0=2020-01-01").text
        assert link not in browser.get("/admin/belay/job/?inserted_at__range__lte_0=2020-01-01").text
        assert list(connections) == ["default"]
        assert connections["belay"].connection is None
    """)


def test_both_test_runners_isolate_tests(stock):
    stock.write("shop/tests.py", TESTS)
    output = stock.manage("test").stderr
    assert "Ran 8 tests" in output
    assert "belay.W" not in output
    assert "9 passed" in run_module(stock, "pytest", "--ds=config.settings", "shop/tests.py")
    assert not list(stock.path.glob("*.belay"))


def test_first_migration_enqueues_to_the_default_journal(stock):
    migration = """
        from django.db import migrations
        from shop.tasks import add

        class Migration(migrations.Migration):
            run_before = [("contenttypes", "0001_initial")]
            operations = [migrations.RunPython(lambda apps, editor: add.enqueue(1, 2))]
    """
    stock.write("shop/migrations/__init__.py")
    stock.write("shop/migrations/0001_initial.py", migration)
    assert stock.manage("migrate", "--skip-checks").stderr == ""
    stock.work()
    assert [job["result"] for job in stock.jobs()] == [3]


def test_jobs_that_workers_do_not_import_are_reported(stock):
    def write_job(module, before=""):
        stock.write(module.replace(".", "/") + ".py", before + ADD.replace("add", module.replace(".", "_")))

    def reported():
        lines = stock.manage("check").stderr.splitlines()
        return dict(line.split("defined in ")[1].split(": ", 1) for line in lines if "belay.W017" in line)

    for module in ("config.views", "shop.lazy", "shop.in_ready", "shop.test_jobs", "package.tasks.mail"):
        write_job(module)
    write_job("broken.tasks", "import missing_dependency\n")
    stock.write("other_queue/tasks.py", "from django_belay import client\nraise SystemExit('imported')")
    stock.write("shop/aliased.py", "import django_belay as belay\n@belay.job(priority=1)\ndef aliased(): ...")
    stock.write("config/urls.py", "import config.views\nurlpatterns = []")
    stock.write(
        "shop/apps.py",
        """
        from django.apps import AppConfig

        class Shop(AppConfig):
            name = "shop"

            def ready(self):
                import shop.in_ready
        """,
    )
    stock.write("package/tasks/__init__.py")
    settings = (stock.path / "config/settings.py").read_text()
    settings += 'INSTALLED_APPS += ["broken", "other_queue", "package"]\n'
    stock.write("config/settings.py", settings)
    reasons = reported()
    assert set(reasons) == {"shop.lazy", "shop.aliased", "broken.tasks"}
    assert "missing_dependency" in reasons["broken.tasks"]

    stock.write("config/settings.py", settings + 'BELAY = {"AUTODISCOVER": "jobs"}')
    assert set(reported()) == {*reasons, "config.views", "shop.tasks", "package.tasks.mail"}


def test_library_that_cannot_be_imported_stops_nothing(stock):
    pytest.importorskip("django.tasks")
    stock.write("site-packages/library/__init__.py")
    stock.write("site-packages/library/jobs.py", "import missing_queue")
    stock.write("site-packages/library/tasks.py", "raise SystemExit('needs a broker')")
    stock.write("later/tasks.py", "from django.tasks import task\n@task\ndef double(n): return 2 * n")
    settings = (stock.path / "config/settings.py").read_text()
    settings += 'import sys; sys.path.append(str(BASE_DIR / "site-packages"))\n'
    settings += 'INSTALLED_APPS += ["library", "later"]\n'
    settings += 'TASKS = {"default": {"BACKEND": "django_belay.tasks_backend.BelayBackend"}}\n'
    stock.write("config/settings.py", settings)
    report = stock.manage("migrate").stderr
    stock.manage("shell", "-c", "from later.tasks import double; double.enqueue(21)")
    assert "Could not load library.tasks" in stock.manage("belay_worker", "--until-empty").stderr
    assert [job["result"] for job in stock.jobs()] == [42]
    assert "library.jobs: importing it at startup raised ModuleNotFoundError" in report
    assert "library.tasks: importing it at startup raised SystemExit: needs a broker" in report

    # An app that has jobs, or that is the project's own, must not be deployed without its jobs module.
    stock.write("site-packages/library/mail.py", ADD)
    assert "Traceback" in stock.manage("check", check=False).stderr
    stock.write("site-packages/library/mail.py")
    stock.write("later/jobs.py", "import misspelled")
    assert "Traceback" in stock.manage("check", check=False).stderr


@pytest.mark.parametrize("decorator", ["django.tasks import task", "django_belay import job"])
def test_jobs_of_a_partly_imported_module_wait_for_a_worker_that_can_import_it(stock, decorator):
    pytest.importorskip(decorator.split()[0])
    code = f"import os\nfrom {decorator}\n@{decorator.split()[-1]}\ndef early(): return KEY\nKEY = os.environ['KEY']"
    stock.write("shop/tasks.py", code)
    settings = (stock.path / "config/settings.py").read_text()
    if "tasks" in decorator:
        settings += 'TASKS = {"default": {"BACKEND": "django_belay.tasks_backend.BelayBackend"}}\n'
    stock.write("config/settings.py", settings)
    stock.environment["KEY"] = "key"
    stock.manage("shell", "-c", "from shop.tasks import early; early.enqueue()")
    del stock.environment["KEY"]
    assert "Could not load shop.tasks" in stock.manage("belay_worker", "--once").stderr
    assert [(job["state"], job["errors"]) for job in stock.jobs()] == [("ready", [])]


@pytest.mark.parametrize("line", ["above", "below"])
def test_job_of_a_module_that_fails_to_import_hides_its_arguments(stock, line):
    tasks = """
        import os
        from django.views.decorators.debug import sensitive_variables
        from django_belay import job

        # above
        @job
        @sensitive_variables("card")
        def pay(card: str): ...
        # below
    """
    stock.write("shop/tasks.py", tasks.replace(f"# {line}", "KEY = os.environ['KEY']"))
    stock.write("shop/jobs.py", "from django_belay import job\n@job\ndef ship(note: str): ...")
    stock.environment["KEY"] = "key"
    job_id = stock.python(
        "from shop.tasks import pay; ship.enqueue('visible'); print(pay.enqueue('SECRET').id)"
    )
    del stock.environment["KEY"]
    shown = stock.manage("belay_jobs", "show", job_id).stdout
    assert ("card" in shown, "SECRET" in shown) == (True, False)
    terms = ("visible", "SECRET", "card=SECRET")
    found = [stock.manage("belay_jobs", "list", f"--search={term}").stdout for term in terms]
    assert [("shop.ship" in one, "shop.pay" in one) for one in found] == [
        (True, False),
        *[(False, False)] * 2,
    ]


def test_partly_imported_jobs_wait_although_the_urlconf_imports_them_again(stock):
    code = "from django_belay import job\n@job\ndef {}(): return KEY\n{}\nKEY = os.environ['KEY']\n"
    stock.write("shop/tasks.py", code.format("early", "import os"))
    stock.write("config/urls.py", code.format("in_view", "import os, shop.tasks\nurlpatterns = []"))
    # This plugin is not in sys.modules either, but it is complete.
    stock.write("plugin.py", "from django_belay import job\n@job\ndef link(): import config.urls")
    stock.write("shop/jobs.py", "import runpy\nlink = runpy.run_path('plugin.py', run_name='plugin')['link']")
    stock.environment["KEY"] = "key"
    enqueue = (
        "shop.jobs.link.using(max_attempts=1).enqueue(); urls.in_view.enqueue(); shop.tasks.early.enqueue()"
    )
    stock.manage("shell", "-c", f"import shop.jobs; from config import urls; {enqueue}")
    del stock.environment["KEY"]
    stock.manage("belay_worker", "--once", "--concurrency=1")
    jobs = stock.jobs()
    assert [(job["state"], len(job["errors"])) for job in jobs] == [("failed", 1), ("ready", 0), ("ready", 0)]


def test_enqueue_starts_the_journal_owner_with_django_configurations(stock):
    manage = (stock.path / "manage.py").read_text()
    stock.write("manage.py", manage.replace("django.core.management", "configurations.management"))
    stock.write(
        "config/settings.py",
        """
        from configurations import Configuration

        class Development(Configuration):
            INSTALLED_APPS = ["django_belay", "shop"]
            DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "db.sqlite3"}}
        """,
    )
    stock.environment["DJANGO_CONFIGURATION"] = "Development"
    assert stock.manage("belay_enqueue", "shop.add", "--input", '{"a": 1, "b": 2}').stdout.endswith("ready\n")
