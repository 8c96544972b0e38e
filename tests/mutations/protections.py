"""Safeguards in the package, each with an edit that removes it and a test that must then fail."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final


@dataclass(frozen=True, slots=True)
class Protection:
    """A safeguard and the mutation that removes it.

    Attributes:
        file: A path relative to ``django_belay/``.
        text: Source code that occurs exactly once in the file.
        without: The replacement for ``text``.
        test: The ID of the test that must fail.
    """

    name: str
    file: str
    text: str
    without: str
    test: str


_SQL: Final = "storage/postgres/sql"

PROTECTIONS: Final = (
    Protection(
        "attempt fence (§7)",
        f"{_SQL}/ack_simple.sql",
        "j.id = a.id AND j.attempt = a.attempt AND",
        "j.id = a.id AND",
        "tests/behaviour/storage/test_ack.py::test_7_the_attempt_fences_of_its_own",
    ),
    Protection(
        "claim-round fence",
        "contract/fence.py",
        " and leased_by == fence.leased_by",
        "",
        "tests/behaviour/storage/test_ack.py::test_15_a_resent_park_does_not_hit_the_next_run_of_the_same_attempt[postgres]",
    ),
    Protection(
        "claim-round fence on the journal",
        "contract/fence.py",
        " and leased_by == fence.leased_by",
        "",
        "tests/behaviour/storage/test_ack.py::test_15_a_resent_park_does_not_hit_the_next_run_of_the_same_attempt[journal]",
    ),
    Protection(
        "scope locks (§7)",
        f"{_SQL}/lock_advisory.sql",
        "count(pg_advisory_xact_lock(k.hash))",
        "count(k.hash)",
        "tests/behaviour/postgres/test_locks_taken.py::test_23_a_park_waits_for_every_scope_that_it_reads_and_finds_what_was_delivered",
    ),
    Protection(
        "lock order",
        f"{_SQL}/lock_rows.sql",
        "ORDER BY j.id FOR NO KEY UPDATE",
        "ORDER BY j.id DESC FOR NO KEY UPDATE",
        "tests/behaviour/postgres/test_locks_taken.py::test_19_rows_are_locked_by_id_whatever_they_are_locked_for",
    ),
    Protection(
        "group-ack fallback",
        "storage/postgres/grouping.py",
        "elif len(group) == 1:\n                failures[group[0]] = error",
        "elif True:\n                failures.update(dict.fromkeys(group, error))",
        "tests/behaviour/storage/test_ack.py::test_21_when_a_group_fails_its_members_are_sent_one_by_one",
    ),
    Protection(
        "supervisor renewal",
        "engine/supervisor/renewal.py",
        "for start in range(0, len(held), BATCH):",
        "for start in ():",
        "tests/integration/worker/test_lifecycle.py::test_busy_interpreter_does_not_lose_its_lease",
    ),
    Protection(
        "prune guard",
        f"{_SQL}/find_prunable.sql",
        "WHERE p.id = page.parent_id",
        "WHERE false AND p.id = page.parent_id",
        "tests/behaviour/storage/test_prune.py::test_36_a_child_of_an_unfinished_parent_stays_until_that_ends[postgres]",
    ),
    Protection(
        "group fsync (storage contract)",
        "storage/journal/files/writer.py",
        "        if sync:\n            disk.fsync(file",
        "        if False:\n            disk.fsync(file",
        "tests/crash/test_power_cut.py::test_append_and_rotation",
    ),
    Protection(
        "separate session for the writer process",
        "storage/journal/files/writer.py",
        "start_new_session=True",
        "start_new_session=False",
        "tests/unit/journal/test_writer_process.py::test_signals_of_the_group_do_not_stop_it",
    ),
    Protection(
        "dependents held again at a retry (§8.6)",
        "contract/transition.py",
        '"held" if has_deps else "ready"',
        '"ready"',
        "tests/behaviour/storage/test_retry.py::test_8_6_a_member_with_deps_is_held_again_until_they_allow[postgres]",
    ),
    Protection(
        "signal check before parking (§7)",
        "contract/outcome.py",
        "case Awaiting() if signal_present:",
        "case Awaiting() if False:",
        "tests/model/test_parks.py::test_7_no_signal_is_lost",
    ),
    Protection(
        "cancellation request outlives the attempt",
        "contract/outcome.py",
        "if cancel_requested and isinstance",
        "if False and isinstance",
        "tests/model/test_leases.py::test_7_each_run_ends_once_and_every_job_ends",
    ),
    Protection(
        "settlement to the fixpoint (§8.3)",
        "contract/settlement.py",
        "                    waiting.append(member.name)\n",
        "",
        "tests/model/test_workflows.py::test_8_3_what_the_members_did_decides_not_their_order",
    ),
    Protection(
        "budget check before a step (§8.2)",
        "engine/context/steps.py",
        "if status.over_budget:",
        "if False:",
        "tests/behaviour/engine/test_steps.py::test_a_crash_after_the_crossing_step_executes_no_further_one",
    ),
    Protection(
        "all connections replaced once one is lost",
        "storage/postgres/pool.py",
        "if connection.connected_at <= self._lost_at:",
        "if False:",
        "tests/integration/storage/test_pool.py::test_lesson_8_of_many_lost_connections_one_is_met",
    ),
)
