"""The arguments of the commands that ``belay_jobs show`` suggests."""

import os
import subprocess
import sys

import pytest

from django_belay._platform import processes


def paste(arguments):
    command = f'"{sys.executable}" -S -c "import sys; print(ascii(sys.argv[1:]))" {arguments}'
    return subprocess.run(command, shell=True, capture_output=True, text=True, check=True).stdout.strip()


def test_names_reach_the_command_unchanged():
    names = ["charge#1", "Zoë's order", "this & that", "a,b", "@home"]
    arguments = " ".join([*map(processes.quote, names), processes.quote_user()])
    assert paste(arguments) == ascii([*names, os.getlogin()])


@pytest.mark.parametrize("name", ["%PATH%", "$5", 'the "big" one', "folder\\", "two\nlines"])
def test_name_that_a_shell_would_change_is_left_to_the_user(name):
    assert processes.quote(name) == "<<NAME>>"
