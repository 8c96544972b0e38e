"""Test the output and exit codes of the ``belay_journal`` command."""

from __future__ import annotations

import errno
import io
import json
import os
import subprocess
from pathlib import Path

import pytest
from django.core.management import CommandError, call_command
from django.test import override_settings

from django_belay.storage.journal.files import failpoints
from django_belay.storage.journal.format.value import encode_value
from tests.compat.scenario import DATA

from .command_helpers import FullDisk, init, run, run_json
from .fixtures import build_fixtures, load


@pytest.fixture
def base(tmp_path: Path) -> str:
    return os.path.realpath(tmp_path)


def test_invalid_settings_are_a_usage_error() -> None:
    with override_settings(BELAY={"QUEUS": {}}), pytest.raises(CommandError, match="Did you mean") as caught:
        run("verify")
    assert caught.value.returncode == 2


def test_verify_detects_damage(base: str) -> None:
    path = init(base)
    code, report = run_json("verify", path)
    assert (code, report["ok"], report["records"]) == (0, True, 0)
    segment = next(Path(path).glob("epochs/*/segments/*.tay"))
    with segment.open("ab") as file:
        file.write(b"TA")
    code, report = run_json("verify", path)
    assert code == 1
    assert report["ok"] is False
    assert report["refusal"] == "ambiguous_short_tail"
    assert (report["kind"], report["path"], report["offset"]) == ("incomplete_tail", str(segment), 44)
    assert report["last_good_sequence"] == 0


def test_text_output_and_errors(base: str) -> None:
    path = init(base)
    assert "records: 0" in run("inspect", path)
    with pytest.raises(CommandError) as caught:
        run("inspect", f"{base}/nothing")
    assert caught.value.returncode == 1
    assert "existing_root_or_lock_missing" in str(caught.value)
    with pytest.raises(CommandError) as caught:
        run("init", path, "--durability", "write")
    assert "already_initialized" in str(caught.value)


def test_compact_backup_restore_and_salvage(base: str) -> None:
    path = init(base)
    code, report = run_json("compact", path, "--durability", "write", "--retention", "infinity")
    assert (code, report["reclaimed"]) == (0, True)
    write = ("--durability", "write")
    assert run_json("backup", path, f"{base}/copy", f"{base}/c.json", *write)[0] == 0
    code, report = run_json("restore", f"{base}/copy", f"{base}/back", f"{base}/b.json", *write)
    assert (code, report["refusal"]) == (1, "restore_catalog_required")
    code, report = run_json(
        "restore", f"{base}/copy", f"{base}/back", f"{base}/b.json", "--verify", f"{base}/c.json", *write
    )
    assert (code, report["files"]) == (0, 5)
    code, report = run_json("salvage", f"{base}/back", f"{base}/saved", *write)
    assert (code, report["fault"], report["store"]["records"]) == (0, None, 0)


def test_decode_prints_value_or_error_code() -> None:
    hex_bytes = encode_value({"a": [1, "x", None, -2.5, b"\x01"]}).hex()
    code, report = run_json("decode", "value", hex_bytes)
    assert (code, report["value"]) == (0, {"a": [1, "x", None, -2.5, {"hex": "01"}]})
    code, report = run_json("decode", "value", "0a")
    assert (code, report["refusal"], report["kind"]) == (1, "unknown_tag", "invalid_payload")
    code, report = run_json("decode", "event:9:1", "00")
    assert (code, report["refusal"]) == (1, "unsupported_payload_schema")
    code, report = run_json("decode", "event:99:1", "00")
    assert (code, report["refusal"]) == (1, "unknown_event_type")
    code, report = run_json("decode", "record", "544159")
    assert (code, report["refusal"], report["details"]) == (1, "incomplete", ["header", "3", "21"])


def test_decode_validates_segment() -> None:
    data = load("segment-sealed")
    code, report = run_json("decode", "segment", data.hex())
    assert (code, report["value"]["state"], report["value"]["record_count"]) == (0, "sealed", 2)
    assert report["value"]["records"][0]["offset"] == 44
    code, report = run_json("decode", "segment", data[:-1].hex())
    assert (code, report["refusal"], report["last_good_sequence"]) == (1, "incomplete_footer", None)
    code, report = run_json("decode", "segment", (data[:40] + b"\x00" + data[41:]).hex())
    assert (code, report["refusal"], report["details"]) == (1, "corrupt_segment_header", ["checksum"])


@pytest.mark.parametrize("name", sorted(build_fixtures()))
def test_decode_reads_every_fixture(name: str) -> None:
    if name.startswith("segment"):
        kind = "segment"
    elif name.startswith("metadata"):
        kind = name.split("-")[1]
    else:
        kind = "record"
        _, event_type, schema, *_ = name.split("-")
        payload = load(name)[24:-4].hex()
        assert run_json("decode", f"event:{event_type}:{schema}", payload)[0] == 0
    assert run_json("decode", kind, load(name).hex())[0] == 0


def test_decode_reads_standard_input(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sys.stdin", io.StringIO("09 0000\n0000"))
    assert run_json("decode", "value", "-")[1]["value"] == {}


def test_os_error_is_reported_with_error_code(monkeypatch: pytest.MonkeyPatch, base: str) -> None:
    def fail(*args: object, **options: object) -> None:
        raise PermissionError(errno.EACCES, "Permission denied")

    monkeypatch.setattr("django_belay.management.commands.belay_journal.inspect", fail)
    code, report = run_json("verify", base)
    assert (code, report["refusal"], report["kind"]) == (1, "eacces", "io")


@pytest.mark.parametrize(
    ("args", "point", "path", "leftovers"),
    [
        (("salvage", "{b}/store", "{b}/new"), "salvage.tail.create", "{b}/new", ["{b}/new"]),
        (("backup", "{b}/store", "{b}/new", "{b}/c.json"), "copy.rename", "{b}/new", ["{b}/.new.tay-copy-"]),
        (
            ("backup", "{b}/store", "{b}/new", "{b}/c.json"),
            "copy.catalog.write",
            "{b}/c.json",
            ["{b}/new", "{b}/c.json"],
        ),
    ],
    ids=["salvage", "backup", "catalog"],
)
def test_full_disk_error_lists_path_and_incomplete_output(
    base: str, args: tuple[str, ...], point: str, path: str, leftovers: list[str]
) -> None:
    init(base)
    with failpoints.arm(FullDisk(point)):
        code, report = run_json(*(arg.format(b=base) for arg in args), "--durability", "write")
    assert (code, report["refusal"], report["path"]) == (1, "enospc", path.format(b=base))
    assert "No space left on device" in report["message"]
    assert "Free some space" in report["message"]
    for leftover in leftovers:
        assert leftover.format(b=base) in report["message"].split("Remove the incomplete output")[1]
    assert run_json("verify", f"{base}/store")[0] == 0


def test_error_without_output_does_not_suggest_removal(base: str) -> None:
    init(base)
    for args in (
        ("salvage", f"{base}/none", f"{base}/new"),
        ("salvage", f"{base}/store", f"{base}/store"),
        ("backup", f"{base}/store", f"{base}/store", f"{base}/c"),
    ):
        assert "remove" not in run_json(*args, "--durability", "write")[1]["message"].lower()


@pytest.mark.parametrize(
    ("args", "message"),
    [
        (("decode", "value", "zz"), "Invalid HEX"),
        (("decode", "value", "000"), "Invalid HEX"),
        (("decode", "nope", "00"), "usage: belay_journal decode KIND [HEX | -]"),
        (("decode", "event:1", "00"), "one of record, segment, value, current, manifest, marker, event:TYPE"),
        (("decode", "event:x:1", "00"), "Unknown KIND 'event:x:1'"),
        (("decode", f"event:{'9' * 5000}:1", "00"), "Unknown KIND 'event:999"),
        (("verify", ""), "PATH must be a valid, non-empty path"),
        (("salvage", "", "new"), "SOURCE must be a valid, non-empty path"),
        (("backup", "here", "", "catalog"), "DESTINATION must be a valid, non-empty path"),
        (("restore", "here", "there", "catalog", "--verify", ""), "--verify must be a valid, non-empty path"),
    ],
)
def test_usage_errors_exit_with_status_2(args: tuple[str, ...], message: str) -> None:
    for format_args in ((), ("--format", "json")):
        with pytest.raises(CommandError) as caught:
            run(*args, *format_args)
        assert caught.value.returncode == 2
        assert message in str(caught.value)


def test_decode_suggests_xxd_for_binary_input(monkeypatch: pytest.MonkeyPatch) -> None:
    raw = io.TextIOWrapper(io.BytesIO(load("segment-sealed")), encoding="utf-8")
    monkeypatch.setattr("sys.stdin", raw)
    with pytest.raises(CommandError) as caught:
        run("decode", "segment")
    assert caught.value.returncode == 2
    assert "xxd -p" in str(caught.value)


def test_decode_stops_reading_at_maximum_segment_size(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    class EndlessInput:
        chars_read = 0

        def read(self, size: int) -> str:
            self.chars_read += size
            return "00" * (size // 2)

    endless = EndlessInput()
    monkeypatch.setattr("sys.stdin", endless)
    monkeypatch.setattr("django_belay.management.commands.belay_journal.MAX_SEALED_BYTES", 4 << 20)
    with pytest.raises(CommandError) as caught:
        run("decode", "value")
    assert "exceeds the maximum segment size" in str(caught.value)
    assert endless.chars_read < 20 << 20


def test_output_escapes_control_and_unencodable_characters() -> None:
    hex_bytes = encode_value({"t": "caf\u00e9 \u009b31m \u202e \x1b[2J"}).hex()
    raw = io.BytesIO()
    out = io.TextIOWrapper(raw, encoding="ascii")
    call_command("belay_journal", "decode", "value", hex_bytes, stdout=out)
    out.flush()
    assert b'{"t": "caf\\xe9 \\x9b31m \\u202e \\u001b[2J"}' in raw.getvalue()


def test_decode_error_omits_directory_advice() -> None:
    _, report = run_json("decode", "value", "0a")
    assert report["message"].startswith("A value has the unknown type tag 10 (unknown_tag).")
    assert "directory" not in report["message"]


def test_decode_accepts_hex_split_at_any_position(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("django_belay.management.commands.belay_journal._STDIN_CHUNK", 3)
    monkeypatch.setattr("sys.stdin", io.StringIO("0 9\n00 000 000\n"))
    assert run_json("decode", "value", "-")[1]["value"] == {}


def test_text_summary_counts_core_and_extended_jobs(tmp_path: Path) -> None:
    subprocess.run(["tar", "-xzf", DATA / "0d41ca8" / "journal.tar.gz"], cwd=tmp_path, check=True)
    path = str(next(tmp_path.rglob("STORE-V2")).parent)
    report = json.loads(run("verify", path, "--format", "json"))
    assert report["extended_jobs"]
    assert f"  jobs: {sum(report['jobs'].values()) + report['extended_jobs']}\n" in run("verify", path)
