"""The ``belay_decode`` command, which needs no database."""

from __future__ import annotations

import io
import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
from django.core.management import call_command
from django.core.management.base import CommandError

PID = "83586400016e0000005e0000000000000000"


def run(*args: str) -> str:
    out = io.StringIO()
    call_command("belay_decode", *args, stdout=out)
    return out.getvalue().strip()


def feed(monkeypatch: pytest.MonkeyPatch, data: bytes) -> None:
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(data)))


def test_prints_an_erlang_term_as_json() -> None:
    assert json.loads(run("--hex", "83740000000164000161610a")) == {"a": 10}


@pytest.mark.parametrize("text", ["\\x836101", "0x836101", " 83 61 01 "])
def test_accepts_hex_prefixes_and_spaces(text: str) -> None:
    assert run("--hex", text) == "1"


def test_reads_a_file(tmp_path: Path) -> None:
    file = tmp_path / "value"
    file.write_bytes('{"name":"kůň"}'.encode())
    assert run(str(file)) == '{\n  "name": "kůň"\n}'


@pytest.mark.parametrize("output_format", ["text", "json"])
def test_control_characters_are_escaped(monkeypatch: pytest.MonkeyPatch, output_format: str) -> None:
    controls = "\x9b2J\x7f\u2028\u202e"  # The first sequence clears the screen.
    feed(monkeypatch, json.dumps({controls: [controls]}, ensure_ascii=False).encode())
    output = run("--format", output_format)
    assert output.replace("\n", "").isprintable()
    decoded = json.loads(output)
    assert (decoded["value"] if output_format == "json" else decoded) == {controls: [controls]}


def test_reads_standard_input(monkeypatch: pytest.MonkeyPatch) -> None:
    feed(monkeypatch, b"[1,18446744073709551616]")
    assert run("--format", "json") == '{"encoding": "json", "value": [1, 18446744073709551616]}'


def test_shows_the_bytes_of_an_opaque_value() -> None:
    assert run("--hex", PID) == f"Cannot show this 18-byte value as JSON: a process id\n{PID}"


def test_reports_an_opaque_value_as_json() -> None:
    report = json.loads(run("--hex", PID, "--format", "json"))
    assert report == {"encoding": "etf", "opaque": {"reason": "a process id", "bytes": 18, "hex": PID}}


def test_invalid_value_exits_with_status_1() -> None:
    with pytest.raises(CommandError, match="Cannot decode the value: expected an Erlang term") as caught:
        run("--hex", "83")
    assert caught.value.returncode == 1


def test_invalid_value_is_reported_as_json() -> None:
    out = io.StringIO()
    with pytest.raises(CommandError):
        call_command("belay_decode", "--hex", "7b", "--format", "json", stdout=out)
    report = json.loads(out.getvalue())
    assert report["encoding"] == "json"
    assert report["refused"].startswith("not valid JSON")


def test_empty_input_is_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    feed(monkeypatch, b"")
    with pytest.raises(CommandError, match="the encoded value is empty"):
        run()


def test_unreadable_file_is_reported(tmp_path: Path) -> None:
    with pytest.raises(CommandError, match=r"Cannot read .*missing"):
        run(str(tmp_path / "missing"))


def test_invalid_hex_is_rejected() -> None:
    with pytest.raises(CommandError, match="pairs of hexadecimal digits"):
        run("--hex", "8x")


def test_deeply_nested_value_is_printed(monkeypatch: pytest.MonkeyPatch) -> None:
    feed(monkeypatch, b"[" * 250 + b"]" * 250)
    assert run().count("[") == 250


def test_broken_pipe_exits_silently() -> None:
    reader, writer = os.pipe()
    os.close(reader)
    script = (
        "from django.conf import settings; settings.configure(INSTALLED_APPS=['django_belay']); "
        "from django.core.management import execute_from_command_line; execute_from_command_line()"
    )
    command = [sys.executable, "-c", script, "belay_decode", "--hex", "836101"]
    result = subprocess.run(command, stdout=writer, stderr=subprocess.PIPE, text=True, check=False)
    os.close(writer)
    assert (result.returncode, result.stderr) == (141, "")
