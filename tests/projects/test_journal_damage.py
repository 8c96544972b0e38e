"""A worker that cannot open its journal reports what was found, where, and what to do."""

import pytest

from tests.unit.journal.command_helpers import init
from tests.unit.journal.messages_helpers import CASES


@pytest.mark.parametrize("storage", ["journal"])
@pytest.mark.parametrize("name", ["wrong revision", "newer version"])
def test_worker_explains_damage(project, name):
    project.create(migrate=False)
    directory = (project.path / "journal").resolve()
    directory.mkdir(mode=0o700, exist_ok=True)
    init(str(directory))
    path = CASES[name].damage(directory / "store")
    result = project.manage("belay_worker", "--until-empty", check=False)
    assert result.returncode == 1
    assert "Traceback" not in result.stderr
    CASES[name].check(result.stderr, path)
