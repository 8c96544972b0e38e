"""The other tests would pass without checking anything if these did not hold."""

import sys

import django_belay

from .project import only_postgresql, only_sqlite, only_wine

PARENT = """
import os, subprocess, sys
child = "import time; print('started'); time.sleep(600)"
subprocess.run([sys._base_executable, "-c", child], stdout=sys.stdout, stderr=sys.stderr)
"""


@only_postgresql
def test_the_installed_package_is_tested(project):
    project.create()
    assert project.python("import django_belay; print(django_belay.__file__)") == django_belay.__file__
    assert "site-packages" in django_belay.__file__


@only_sqlite
def test_ctrl_c_reaches_every_process_of_the_console(project):
    command = project.start_program([sys.executable, "-c", PARENT])
    command.expect("started")
    command.ctrl_c()
    project.until(lambda: not project.processes())
    assert command.output().count("KeyboardInterrupt") == 2


@only_sqlite
def test_orphans_are_listed(project):
    command = project.start_program([sys.executable, "-c", PARENT])
    command.expect("started")
    [child] = command.interpreter().children()
    command.kill()
    assert project.processes() == [child]


@only_wine
@only_sqlite
def test_a_project_also_runs_on_linux(project):
    project.create(migrate=False)
    assert project.python_on_linux("print(sys.platform, Path.cwd().name)") == "linux Zoë shop"
