"""Check that the journal's error codes are tested and cover the codes that Store-v2 defines.

The codes are collected from the source, so a new code fails here until a test mentions it.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from functools import cache
from pathlib import Path

import pytest

from django_belay.exceptions import JournalError
from django_belay.storage import journal
from django_belay.storage.journal.format import messages
from django_belay.storage.journal.format.errors import journal_error
from tests.prerequisites import ROOT

PACKAGE = Path(journal.__path__[0])
TESTS = ROOT / "tests"
# The functions and methods that build errors, with the position of their error code argument.
BUILDERS = {
    journal_error.__name__: 1, "_error": 1, "_block_error": 1, "_incomplete": 0, "_field_error": 0,
    "_check_range": 0, "_check_id": 0,
}  # fmt: skip
# The codes that reach a builder through a variable, with typical details.
INDIRECT = {
    "availability_frontier": (), "id_or_store_mismatch": ("mismatch", "id", 1, 2), "snapshot_order": ("jobs",),
    "renamed_candidate_mismatch": (), "sequence_exhausted": (), "unexpected_directory": (),
    "unexpected_epoch_segment_entry": (), "current_format": (), "manifest_format": (), "marker_format": (),
    "sealed_history_error": ("earlier_active_segment",), "enospc": ("No space left on device",),
}  # fmt: skip

KINDS = (
    "argument", "ownership_busy", "ownership_unavailable", "initialization_required", "discovery",
    "incomplete_tail", "physical_corruption", "continuity", "unsupported_physical", "unsupported_semantics",
    "invalid_payload", "consumer_rejected", "resource_limit", "changed_view", "io", "uncertain_activation",
)  # fmt: skip
WRITER = (
    "sequence_exhausted", "segment_id_exhausted", "poisoned", "mutation_not_admitted", "successor_mismatch",
    "writer_state_mismatch",
)  # fmt: skip
COMPACTION = (
    "compaction_not_admitted", "compaction_cancelled", "candidate_limit",
    "insufficient_headroom", "candidate_mismatch", "renamed_candidate_mismatch",
    "published_candidate_mismatch", "source_current_changed", "source_segments_missing",
    "unknown_publication_outcome", "online_delta_too_large", "availability_frontier", "terminal_retention",
)  # fmt: skip
# Store-v2 error codes that this implementation never raises, with the reason for each.
NOT_RAISED = {
    "callback": "An internal decoder error is a bug, and its exception propagates unchanged.",
    "already_sealed": "Only the writer seals segments, so callers cannot request it.",
    "empty_segment": "An empty segment is never rotated.",
    "uncertain": "A write with an unknown outcome is reported as poisoned.",
    "unsealed_source": "The tail is sealed before a compaction starts.",
    "source_frontier_changed": "Only the owner moves the frontier. See also source_current_changed.",
    "source_identity_changed": "This is reported as path_or_extent_changed.",
    "compaction_deadline": "A compaction is throttled and has no time limit.",
    "retention_timestamp_unavailable": "The storage backend, not the compaction, decides which jobs expire.",
    "online_delta_record": "An invalid record is reported as candidate_mismatch.",
}


@cache
def read_sources() -> dict[Path, str]:
    return {path: path.read_text() for path in PACKAGE.rglob("*.py")}


@cache
def find_raised_codes() -> dict[str, str]:
    """Return each error code in the source with the name of a file that raises it."""
    codes, builders = {}, set()
    for path, source in read_sources().items():
        for builder, code, _ in _find_builder_calls(ast.parse(source)):
            builders.add(builder)
            codes[code] = path.name
    assert builders == set(BUILDERS), "Found no error codes for a function in BUILDERS. Was it renamed?"
    return codes


def _find_builder_calls(tree: ast.AST) -> Iterator[tuple[str, str, ast.Call]]:
    for call in ast.walk(tree):
        if not isinstance(call, ast.Call):
            continue
        builder = getattr(call.func, "id", None) or getattr(call.func, "attr", "")
        position = BUILDERS.get(builder)
        if position is None or len(call.args) <= position:
            continue
        for node in ast.walk(call.args[position]):
            if isinstance(node, ast.Constant) and isinstance(node.value, str):
                yield builder, node.value, call


def test_every_error_code_appears_in_a_test() -> None:
    texts = [path.read_text() for path in TESTS.rglob("test_*.py") if path != Path(__file__)]
    untested = {
        code: file
        for code, file in find_raised_codes().items()
        if not any(f'"{code}"' in text for text in texts)
    }
    assert untested == {}


@pytest.mark.parametrize("name", [*WRITER, *COMPACTION])
def test_store_v2_code_appears_in_source(name: str) -> None:
    """Search for the string, because some codes reach journal_error() through a variable."""
    assert any(f'"{name}"' in source for source in read_sources().values())


@pytest.mark.parametrize("name", sorted(NOT_RAISED))
def test_unused_code_is_not_raised(name: str) -> None:
    assert name not in find_raised_codes()


def test_every_error_kind_has_advice() -> None:
    assert set(messages.ADVICE_BY_KIND) == set(KINDS)


def _build_errors() -> Iterator[JournalError]:
    """Build the error of each raise site, with 7 in place of each detail that is not a literal."""
    for source in read_sources().values():
        for builder, code, call in _find_builder_calls(ast.parse(source)):
            kind = getattr(call.args[0], "value", "") if BUILDERS[builder] else ""
            arguments = call.args[BUILDERS[builder] + 1 :]
            details = [
                node.value if isinstance(node, ast.Constant) else 7
                for node in arguments
                if not ast.unparse(node).endswith("job_id.hex()")  # This becomes part of the location.
            ]
            if builder == "_block_error" or code == "sealed_history_error":
                details = ["checksum"]
            elif any(isinstance(node, ast.Starred) for node in arguments):
                details.append(7)
            yield journal_error(kind if kind in KINDS else "physical_corruption", code, *details)
    for code, indirect_details in INDIRECT.items():
        yield journal_error("physical_corruption", code, *indirect_details)


def test_every_error_code_has_words() -> None:
    """Add a new code to ``format/messages.py``, with a placeholder for no more details than it is given."""
    bare = re.compile(r"[{}]|the operation failed|^The data is in a newer format \(", re.IGNORECASE)
    assert [str(error) for error in _build_errors() if bare.search(str(error))] == []


def test_words_are_only_kept_for_codes_in_use() -> None:
    sources = [source for path, source in read_sources().items() if path.name != "messages.py"]
    codes = {re.split("[:/]", key)[0] for key in (*messages.FINDINGS, *messages.UNSUPPORTED_FINDINGS)}
    assert {code for code in codes if not any(f'"{code}"' in source for source in sources)} == set()


def test_unexpected_details_do_not_hide_the_error() -> None:
    error = journal_error("physical_corruption", "base_size", "one", path="/store/segment")
    assert "one (base_size in /store/segment). The store cannot be salvaged" in str(error)
