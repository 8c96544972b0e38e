"""What ``tests/conftest.py`` promises to the tests."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests import conftest

pytestmark = pytest.mark.postgres

ROOT = Path(__file__).resolve().parents[3]
NO_SERVER = "postgresql://127.0.0.1:9/none"  # the discard port: nobody answers


def run_pytest(*arguments: str, **variables: str) -> subprocess.CompletedProcess[str]:
    kept = {key: value for key, value in os.environ.items() if not key.endswith("DATABASE_URL")}
    return subprocess.run(
        [sys.executable, "-m", "pytest", "-p", "no:cacheprovider", "-q", *arguments],
        cwd=ROOT,
        env=kept | variables,
        capture_output=True,
        text=True,
        check=False,
        timeout=60,
    )


def test_tests_without_a_database_start_no_server() -> None:
    done = run_pytest("tests/unit/test_find_postgres.py", BELAY_TEST_DATABASE_URL=NO_SERVER)
    assert done.returncode == 0, done.stdout
    assert "Tests ran on" not in done.stdout


def test_server_that_was_asked_for_and_is_missing_ends_the_run_with_the_reason() -> None:
    here = str(Path(__file__).with_name("test_enqueue.py"))
    done = run_pytest("--postgres=url", here)
    assert done.returncode == 3
    assert "neither BELAY_TEST_DATABASE_URL nor DATABASE_URL is set" in done.stdout + done.stderr
    done = run_pytest(here, BELAY_TEST_DATABASE_URL=NO_SERVER)
    assert done.returncode == 3
    assert "127.0.0.1:9/none, which does not answer" in done.stdout + done.stderr


def test_missing_shared_fixtures_skip_and_fail_in_ci(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setenv("BELAY_SHARED_FIXTURES", str(tmp_path))
    assert conftest.find_shared_fixtures() == tmp_path
    monkeypatch.setenv("BELAY_SHARED_FIXTURES", str(tmp_path / "none"))
    monkeypatch.delenv("CI", raising=False)
    with pytest.raises(pytest.skip.Exception, match="set BELAY_SHARED_FIXTURES"):
        conftest.find_shared_fixtures()
    monkeypatch.setenv("CI", "true")
    with pytest.raises(pytest.fail.Exception, match="set BELAY_SHARED_FIXTURES"):
        conftest.find_shared_fixtures()
