"""Progress bars of management commands."""

from __future__ import annotations

import io
import os
from pathlib import Path

import pytest
from django.core.management import CommandError, call_command
from django.core.management.base import OutputWrapper

from django_belay.management.progress import ProgressBar


class Terminal(io.StringIO):
    def isatty(self) -> bool:
        return True


@pytest.fixture
def store(tmp_path: Path) -> str:
    path = os.path.realpath(tmp_path / "store")
    call_command("belay_journal", "init", path, "--durability", "write", stdout=io.StringIO())
    return path


def run_in_terminal(*args: str) -> tuple[str, str]:
    out, error = io.StringIO(), Terminal()
    call_command("belay_journal", *args, stdout=out, stderr=error, force_color=True)
    return out.getvalue(), error.getvalue()


def test_bar_is_redrawn_on_one_line(store: str) -> None:
    _, drawn = run_in_terminal("verify", store)
    assert drawn.startswith("\r[")
    assert drawn.endswith("\n")
    assert drawn.count("\n") == 1
    assert "100%" in drawn


def test_bar_is_not_styled_as_an_error(store: str) -> None:
    assert "\x1b" not in run_in_terminal("verify", store)[1]


def test_error_starts_on_a_new_line(store: str, tmp_path: Path) -> None:
    error = Terminal()
    with pytest.raises(CommandError):
        call_command("belay_journal", "backup", store, f"{tmp_path}/none/copy", f"{tmp_path}/c", stderr=error)
    assert error.getvalue().endswith("\n")


@pytest.mark.parametrize(
    "args",
    [
        ("compact", "{store}"),
        ("backup", "{store}", "{store}-copy", "{store}-catalog"),
        ("salvage", "{store}", "{store}-saved"),
    ],
    ids=["compact", "backup", "salvage"],
)
def test_long_running_subcommands_show_a_bar(store: str, args: tuple[str, ...]) -> None:
    _, drawn = run_in_terminal(*(arg.format(store=store) for arg in args), "--durability", "write")
    assert drawn.startswith("\r[")
    assert drawn.count("\n") == 1


def test_no_bar_without_a_terminal_or_with_json_output(store: str) -> None:
    error = io.StringIO()
    call_command("belay_journal", "verify", store, stdout=io.StringIO(), stderr=error)
    assert error.getvalue() == ""
    error = Terminal()
    call_command("belay_journal", "verify", store, "--format", "json", stdout=io.StringIO(), stderr=error)
    assert error.getvalue() == ""


def test_bar_fits_the_terminal_and_overwrites_previous_text(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COLUMNS", "40")
    out = Terminal()
    bar = ProgressBar(OutputWrapper(out))
    bar.show(0, 2, "a long text about what is done")
    bar.show(1, 2, "", step="another step is drawn at once")
    bar.show(2, 2, "")
    bar.finish()
    bar.finish()
    lines = out.getvalue().rstrip("\n").split("\r")[1:]
    assert [len(line) for line in lines] == [39, 39, 38]
    assert "  50%" in lines[1]
    assert out.getvalue().count("\n") == 1


def test_zero_total_is_shown_as_complete() -> None:
    out = Terminal()
    ProgressBar(OutputWrapper(out)).show(0, 0, "records")
    assert "100% records" in out.getvalue()
