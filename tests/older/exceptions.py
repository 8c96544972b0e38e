"""The tests that keep one trait of the default project, because they assert it. Entries are prefixes of test IDs."""

ADMIN, API, COMMANDS = "tests/admin/", "tests/integration/api/", "tests/integration/commands/"

#: They assert English text that is written in the site's language, such as the admin's log.
ENGLISH_SITE = (
    f"{ADMIN}test_action_replay.py::test_replay_reports_divergence",
    f"{ADMIN}test_actions.py::test_cancel_records_reason",
    f"{ADMIN}test_actions.py::test_cancel_tree_counts_and_cancels_descendants",
    f"{ADMIN}test_actions.py::test_history_lookup_skips_older_log_entries",
    f"{ADMIN}test_actions.py::test_move_points_out_an_unknown_queue",
    f"{ADMIN}test_actions.py::test_signal_resumes_waiting_job",
    f"{ADMIN}test_approvals.py::test_approve_with_form",
    f"{ADMIN}test_enqueue.py::test_job_receives_typed_arguments",
    f"{ADMIN}test_failures.py::test_dismissed_and_expected_failures_leave_the_page",
    f"{ADMIN}test_payload_permissions.py::test_cancel_reason_is_payload",
    f"{ADMIN}test_queue.py::test_all_options_round_trip",
    f"{ADMIN}test_queue.py::test_pause_and_resume",
    f"{ADMIN}test_repair.py::test_fork_from_a_step_in_the_timeline",
    f"{ADMIN}test_repair.py::test_retry_with_a_higher_budget",
    f"{ADMIN}test_timeline.py::test_answer_is_shown_once_with_plain_values",
    f"{ADMIN}test_timeline.py::test_cancellation_precedes_its_retry",
    f"{ADMIN}test_timeline.py::test_retry_precedes_the_run_that_it_caused",
    f"{API}test_lazy_strings.py::test_reasons",
    f"{API}test_locale.py::test_invalid_locale_is_ignored",
)

#: They assert which workers are running.
WITHOUT_WORKER = (
    f"{ADMIN}test_changelist.py::test_overview_links_to_waits_past_their_deadline",
    f"{ADMIN}test_job_explanation.py::test_job_of_a_kind_that_no_worker_knows_says_so",
    f"{ADMIN}test_overview.py::test_alert_for_no_workers",
    f"{ADMIN}test_overview.py::test_free_slots_",
    f"{ADMIN}test_overview.py::test_stuck_worker_is_first_and_not_shown_as_idle",
    f"{ADMIN}test_step_rates.py::test_backlog_is_that_of_the_quota_that_holds_the_jobs_back",
    f"{API}test_problems.py::test_kind_that_no_worker_of_its_queue_knows",
    f"{API}test_problems.py::test_long_wait_is_explained",
    f"{API}test_problems.py::test_new_kind_may_be_ahead_of_its_workers_for_an_hour",
    f"{API}test_problems.py::test_no_workers",
    f"{API}test_problems.py::test_pruning_that_falls_behind",
    f"{API}test_problems.py::test_unknown_kind_is_found_if_an_older_owner_lists_no_kinds",
    f"{COMMANDS}test_advice.py::test_unknown_kind_needs_a_worker",
    f"{COMMANDS}test_jobs.py::test_stats_count_queues_and_workers",
    f"{COMMANDS}test_jobs.py::test_stats_report_stuck_worker",
    "tests/older/test_everything.py::test_export_and_import",
)

#: They assert that a naive time is rejected, or that a job has an active time zone.
WITH_TIME_ZONES = (
    f"{API}test_control.py::test_invalid_arguments_leave_job_unchanged",
    f"{API}test_cron.py::test_next_runs_rejects_invalid_arguments",
    f"{API}test_handles.py::test_invalid_read_does_not_break_transaction",
    f"{API}test_locale.py::test_fixed_offset",
    f"{API}test_tasks_backend.py::test_naive_run_after_is_rejected",
)

#: They are skipped, because they save ``User(pk=1)`` twice. Django always inserts a new instance whose key has a default.
WITH_INTEGER_KEY = (f"{API}test_divergences.py::test_polling_and_unread_named_steps_are_not_divergences",)
