"""What users of other job queues have run into, and why it cannot happen here.

The lessons come from public reports in the trackers of comparable projects and keep their numbers. Each names the
tests that bring its fault about and fail if it did harm. ``docs/explanation/what-cannot-happen.md`` is made of this.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final


@dataclass(frozen=True, slots=True)
class Lesson:
    """One of them.

    Attributes:
        number: Tests speak of "field lesson 56".
        others: What happened elsewhere.
        here: What happens instead.
        tests: Those that would fail.
    """

    number: int
    others: str
    here: str
    tests: tuple[str, ...]


LESSONS: Final[dict[str, tuple[Lesson, ...]]] = {
    "The database goes away": (
        Lesson(
            1,
            "The worker ended because the database was away for half a minute.",
            "It asks again for as long as it takes, at most five seconds apart. Only a signal ends it.",
            (
                "tests/behaviour/postgres/test_lost_connections.py::test_an_outage_of_any_length_ends_no_worker",
                "tests/integration/worker/test_lifecycle.py::test_worker_survives_a_crash_of_the_database",
                "tests/integration/worker/test_lifecycle.py::test_database_that_is_away_at_the_start_is_waited_for",
            ),
        ),
        Lesson(
            2,
            "Packets were lost: no error came, and no progress.",
            "Connecting, each statement and the socket itself have a limit; what outlasts it is cancelled and tried again.",
            (
                "tests/integration/storage/test_pool.py::test_lesson_2_a_server_that_takes_the_call_and_says_nothing_is_an_outage",
                "tests/integration/storage/test_pool.py::test_lesson_2_a_statement_that_outlasts_its_time_is_cancelled_and_the_connection_lives",
                "tests/integration/storage/test_pool.py::test_lesson_2_the_system_ends_a_connection_whose_peer_is_gone",
            ),
        ),
        Lesson(
            3,
            "After a failover the worker was silent for hours, and could not even be stopped.",
            "A connection that gives no answer is replaced, and a worker that is told to stop ends in time without one.",
            (
                "tests/integration/storage/test_pool.py::test_lesson_3_a_connection_whose_server_is_gone_without_a_word_is_replaced",
                "tests/integration/worker/test_outages.py::test_a_worker_ends_in_time_though_its_database_says_nothing",
                "tests/behaviour/engine/test_worker_process.py::test_a_process_ends_in_order_though_its_jobs_cannot_be_handed_back",
            ),
        ),
        Lesson(
            4,
            "A background loop died of an exception, and nobody noticed.",
            "A loop logs what it meets and goes on; a process that lost one ends and is replaced.",
            (
                "tests/unit/engine/test_loop.py::test_nothing_that_a_turn_raises_ends_a_loop_in_silence",
                "tests/unit/engine/test_loop.py::test_a_loop_survives_what_its_turns_raise",
                "tests/integration/worker/test_misbehaving_jobs.py::test_a_process_that_lost_a_loop_ends_and_is_replaced",
            ),
        ),
        Lesson(
            5,
            "After a restart of the database some parts of the worker never connected again.",
            "Claims, ends, renewals, sweeps, schedules, heartbeats and listening each connect again.",
            (
                "tests/behaviour/postgres/test_lost_connections.py::test_every_loop_of_a_worker_takes_a_lost_connection_for_an_outage_and_connects_again",
                "tests/behaviour/postgres/test_lost_connections.py::test_an_end_that_meets_a_dead_connection_is_written_by_the_next",
                "tests/integration/worker/test_lifecycle.py::test_worker_survives_a_crash_of_the_database",
            ),
        ),
        Lesson(
            6,
            "The worker was connected again, but deaf to notifications.",
            "It listens again, looks for work at once, and polls in any case.",
            (
                "tests/integration/storage/test_listen.py::test_lesson_6_after_a_lost_connection_it_listens_again_and_says_so",
                "tests/integration/worker/test_outages.py::test_what_was_enqueued_while_nobody_listened_runs_as_soon_as_somebody_does",
            ),
        ),
        Lesson(
            7,
            "The server ended a transaction for idling, and with it a queue for ever.",
            "That is an outage like any other, and no connection of a worker idles in a transaction.",
            (
                "tests/integration/storage/test_pool.py::test_lesson_7_a_transaction_that_the_server_ended_for_idling_is_an_outage",
                "tests/behaviour/postgres/test_lost_connections.py::test_no_connection_idles_in_a_transaction_while_jobs_run",
            ),
        ),
        Lesson(
            8,
            "Queues and schedules stood still after a hiccup until somebody restarted the worker.",
            "They go on by themselves, at the first try after the hiccup.",
            (
                "tests/integration/storage/test_pool.py::test_lesson_8_of_many_lost_connections_one_is_met",
                "tests/behaviour/postgres/test_lost_connections.py::test_a_slot_that_falls_into_an_outage_is_fired_after_it",
            ),
        ),
        Lesson(
            9,
            "A connection was lost while the worker slept, and the worker crashed when it woke.",
            "It takes another connection, and the job that woke it runs.",
            (
                "tests/behaviour/postgres/test_lost_connections.py::test_connections_that_end_while_a_worker_sleeps_keep_no_job_waiting",
            ),
        ),
        Lesson(
            10,
            'Jobs failed with "the connection is closed", one after the other.',
            "Each job finds Django's connections in order, whatever the server or the job before did to them.",
            (
                "tests/integration/worker/test_misbehaving_jobs.py::test_a_connection_that_the_server_ended_is_not_the_next_jobs",
                "tests/integration/worker/test_misbehaving_jobs.py::test_a_spoilt_connection_is_not_the_next_jobs",
            ),
        ),
        Lesson(
            11,
            "A forked process shared its parent's connection, and both broke.",
            "Workers start fresh processes, and one that a job forks ends with the job.",
            (
                "tests/integration/worker/test_misbehaving_jobs.py::test_a_forked_process_ends_with_its_job",
                "tests/crash/test_owner_faults.py::test_forked_clients_have_connections_of_their_own",
            ),
        ),
        Lesson(
            12,
            "Memory and connections grew with every job that used the ORM.",
            "Jobs share a limited number of threads and connections.",
            (
                "tests/integration/worker/test_misbehaving_jobs.py::test_many_jobs_share_few_threads_and_connections",
            ),
        ),
        Lesson(
            13,
            "Nothing ran behind PgBouncer in transaction mode.",
            "A worker needs no state of a session but for listening, which has an address of its own or is left out.",
            (
                "tests/platforms/test_pgbouncer.py::test_without_a_word_about_it_in_the_settings",
                "tests/platforms/test_pgbouncer.py::test_listening_past_it",
                "tests/integration/storage/test_schema.py::test_lesson_13_behind_a_pooler_no_lock_stays_with_a_session",
            ),
        ),
        Lesson(
            14,
            'Behind a pooler prepared statements "already existed" or "did not exist".',
            "None are prepared there, unless the settings say that the pooler keeps track of them.",
            (
                "tests/platforms/test_pgbouncer.py::test_without_a_word_about_it_in_the_settings",
                "tests/platforms/test_pgbouncer.py::test_prepared_statements_that_it_keeps_track_of",
            ),
        ),
        Lesson(
            15,
            "Behind a pooler two schedulers took themselves for the leader, and every job ran twice for weeks.",
            "There is no leader: one row a slot decides.",
            (
                "tests/behaviour/storage/test_runtime_rows.py::test_8_5_concurrent_nodes_fire_a_slot_once",
                "tests/behaviour/engine/test_scheduler.py::test_many_schedulers_fire_each_slot_once",
            ),
        ),
        Lesson(
            16,
            "A router sent queries about jobs to a replica.",
            "All calls use the one database that the settings name.",
            ("tests/integration/storage/test_db.py::test_no_call_follows_a_router_to_a_replica",),
        ),
    ),
    "Jobs are lost, stuck or run twice": (
        Lesson(
            17,
            "Jobs of a worker that was killed never came back.",
            "Their leases run out, and any worker takes them up, after the steps that they had finished.",
            (
                "tests/integration/worker/test_lifecycle.py::test_killed_worker_loses_no_job_and_replays_no_step",
            ),
        ),
        Lesson(
            18,
            "The job that looks for stuck jobs was stuck itself.",
            "No job does so: every worker looks, also one whose slots are all taken.",
            ("tests/integration/worker/test_full.py::test_a_full_worker_takes_back_the_jobs_of_dead_ones",),
        ),
        Lesson(
            19,
            "Jobs of a worker that was stopped kept their places, and the queue's limit was used up.",
            "A stopped worker hands back what it cannot finish, and limits count living leases alone.",
            (
                "tests/integration/worker/test_lifecycle.py::test_sigterm_lets_jobs_finish_and_hands_back_the_rest",
                "tests/behaviour/storage/test_claim.py::test_6_global_limit_counts_live_leases_only",
            ),
        ),
        Lesson(
            20,
            "Heartbeats came too seldom, and a running job was started again.",
            "Leases are renewed three times as often as they run out; there is one number to set.",
            ("tests/integration/worker/test_lifecycle.py::test_busy_interpreter_does_not_lose_its_lease",),
        ),
        Lesson(
            21,
            "A job that blocked the process kept its heartbeat from being sent.",
            "Another process renews leases, and no job runs in that one.",
            (
                "tests/integration/worker/test_lifecycle.py::test_busy_interpreter_does_not_lose_its_lease",
                "tests/behaviour/engine/test_async_jobs.py::test_a_blocked_loop_is_seen",
            ),
        ),
        Lesson(
            22,
            'Jobs were "executing" for days after a deployment.',
            "They run again after a lease, and the attempt says that its worker was lost.",
            (
                "tests/behaviour/storage/test_reclaim.py::test_6_an_expired_job_gets_another_attempt_after_the_policys_delay",
            ),
        ),
        Lesson(
            23,
            "Jobs of a lost worker were failed instead of tried again.",
            "They are tried again while they have attempts; a lost worker costs one.",
            (
                "tests/behaviour/storage/test_reclaim.py::test_6_an_expired_job_gets_another_attempt_after_the_policys_delay",
                "tests/integration/worker/test_lifecycle.py::test_job_that_kills_its_process_burns_attempts_and_the_child_is_replaced",
            ),
        ),
        Lesson(
            24,
            'The database blinked as a job ended, and the job stayed "running" for ever.',
            "The end is kept and written when the database answers; should it never be, the lease runs out.",
            (
                "tests/unit/engine/test_acks.py::test_an_outage_keeps_acks_and_is_said_once",
                "tests/behaviour/postgres/test_lost_connections.py::test_an_end_that_meets_a_dead_connection_is_written_by_the_next",
                "tests/unit/engine/test_renewal.py::test_an_ack_that_is_kept_back_limits_the_renewal",
            ),
        ),
        Lesson(
            25,
            'Thousands of dead jobs were "running" for months.',
            "They are taken back in batches, and the admin says when nobody does.",
            (
                "tests/behaviour/storage/test_reclaim.py::test_a_sweep_is_bounded_and_the_next_one_goes_on",
                "tests/admin/test_overview.py::test_leases_that_nobody_takes_back",
            ),
        ),
        Lesson(
            26,
            "Long jobs were taken for dead because of their age.",
            "Age does not count, only whether the lease is renewed.",
            ("tests/integration/worker/test_lifecycle.py::test_busy_interpreter_does_not_lose_its_lease",),
        ),
        Lesson(
            27,
            "A job that took longer than the retry setting ran again and again.",
            "A job may take longer than a lease, and settings that would run jobs twice are refused.",
            (
                "tests/integration/worker/test_lifecycle.py::test_busy_interpreter_does_not_lose_its_lease",
                "tests/unit/test_conf.py::test_a_bad_value_is_found_with_its_path",
            ),
        ),
        Lesson(
            28,
            "Jobs planned for much later were delivered again and again.",
            "The time stands in the job's row, and nobody holds the job until then.",
            (
                "tests/behaviour/storage/test_claim.py::test_4_rows_due_later_wait_and_are_claimable_at_their_instant",
                "tests/behaviour/engine/test_wait_signal.py::test_a_sleep_ends_at_its_journaled_instant",
            ),
        ),
        Lesson(
            29,
            "A killed worker lost a job of a group, and the group waited for ever.",
            "The job comes back, and the group completes once.",
            (
                "tests/integration/worker/test_workflows.py::test_a_batch_completes_once_although_a_worker_is_killed",
                "tests/integration/worker/test_waits.py::test_11_parents_have_exactly_their_children_though_workers_are_killed",
            ),
        ),
        Lesson(
            30,
            "One bad row stopped the worker from starting the others that it had taken.",
            "Each job is started for itself.",
            (
                "tests/behaviour/engine/test_worker_process.py::test_threads_that_cannot_be_started_strand_no_job",
                "tests/integration/storage/test_poison_rows.py::test_a_worker_works_through_all_of_them",
            ),
        ),
        Lesson(
            31,
            "During a deployment old workers took new jobs that they did not know, and failed them.",
            "They put them back, later each time, and no attempt is lost.",
            (
                "tests/behaviour/engine/test_outcomes.py::test_an_unknown_kind_is_put_back_with_its_attempt",
                "tests/behaviour/engine/test_worker_process.py::test_a_row_of_unknown_kind_stops_no_other",
            ),
        ),
        Lesson(
            32,
            "A run that died between two steps blocked a queue with a limit of one.",
            "Its place is free when its lease has run out.",
            (
                "tests/behaviour/storage/test_claim.py::test_6_a_run_that_died_between_two_steps_frees_its_place_in_a_queue_of_one",
            ),
        ),
    ),
    "Schedules and clocks": (
        Lesson(
            33,
            "Jobs ran an hour off after the clocks changed.",
            "Each next run is found in the schedule's own time zone.",
            ("tests/behaviour/engine/test_scheduler.py::test_a_fixed_time_in_a_zone_runs_once_a_local_day",),
        ),
        Lesson(
            34,
            "The scheduler crashed in the hour that comes twice.",
            "Both turns of the hour are told apart.",
            (
                "tests/unit/contract/test_cron.py::test_walks_from_within_a_change_agree",
                "tests/unit/contract/test_cron.py::test_a_fixed_time_in_the_repeated_hour_runs_once",
            ),
        ),
        Lesson(
            35,
            "On the day of the change jobs ran twice, or an hour was left out.",
            "A fixed time runs once a day, an interval every real hour, and a time that is leapt over runs right after.",
            (
                "tests/unit/contract/test_cron.py::test_an_hourly_entry_runs_in_both_turns_of_the_repeated_hour",
                "tests/unit/contract/test_cron.py::test_a_fixed_time_in_the_gap_runs_in_the_first_minute_after_it",
                "tests/unit/contract/test_cron.py::test_a_fixed_time_in_the_repeated_hour_runs_once",
            ),
        ),
        Lesson(
            36,
            "After the change nothing was started any more.",
            "Slots are remembered in UTC, which never goes back.",
            ("tests/behaviour/engine/test_scheduler.py::test_a_fixed_time_in_a_zone_runs_once_a_local_day",),
        ),
        Lesson(
            37,
            "A clock was set back, and the daily job ran twice.",
            "A slot that was fired is not fired again.",
            ("tests/behaviour/engine/test_scheduler.py::test_a_clock_set_back_fires_nothing_twice",),
        ),
        Lesson(
            38,
            "Two servers, two runs.",
            "Any number of workers may fire schedules; each slot becomes one job.",
            ("tests/behaviour/engine/test_scheduler.py::test_many_schedulers_fire_each_slot_once",),
        ),
        Lesson(
            39,
            "A slot fell between two looks and was missed.",
            "Each look begins where the last one ended.",
            ("tests/behaviour/engine/test_scheduler.py::test_a_slot_is_not_missed_however_ticks_fall",),
        ),
        Lesson(
            40,
            "No schedule was fired while a long job ran.",
            "Schedules do not wait for jobs.",
            ("tests/integration/worker/test_full.py::test_a_full_worker_fires_its_schedules",),
        ),
        Lesson(
            41,
            "After a downtime all missed runs came at once.",
            "One run makes up for them, or none, or all: each schedule says so.",
            (
                "tests/behaviour/engine/test_scheduler.py::test_after_a_downtime_each_entry_follows_its_policy",
            ),
        ),
    ),
    "Many jobs": (
        Lesson(
            42,
            "Hundreds of thousands of finished jobs made the worker crawl.",
            "Claims do not read them.",
            (
                "tests/behaviour/postgres/test_claim_plan.py::test_no_node_of_a_claim_reads_or_sorts_the_backlog",
            ),
        ),
        Lesson(
            43,
            "Failed, blocked and future jobs slowed down all others.",
            "Claims do not read them either.",
            (
                "tests/behaviour/postgres/test_claim_plan.py::test_no_node_of_a_claim_reads_or_sorts_the_backlog",
            ),
        ),
        Lesson(
            44,
            "A long transaction kept vacuum from its work, and every claim became slower.",
            "Vacuum comes often, and the admin and the worker's log name the transaction that is in its way.",
            (
                "tests/behaviour/engine/test_sweeper.py::test_lesson_44_a_transaction_that_stays_open_is_said_once",
                "tests/platforms/test_vacuum.py::test_claims_pass_the_dead_rows_behind_an_old_snapshot_once",
                "tests/integration/storage/test_schema.py::test_vacuum_comes_often_enough",
                "tests/admin/test_overview.py::test_a_transaction_that_keeps_vacuum_from_its_work",
            ),
        ),
        Lesson(
            45,
            "The dashboard did not load with a million jobs.",
            "Lists come by page, and counting ends where it is not worth more.",
            (
                "tests/admin/test_changelist.py::test_jobs_are_counted_as_far_as_it_is_worth",
                "tests/admin/test_changelist.py::test_what_no_index_serves_is_searched_piece_by_piece",
            ),
        ),
        Lesson(
            46,
            "Clean-up of old jobs ran for a quarter of an hour.",
            "It works in small batches.",
            (
                "tests/behaviour/postgres/test_claim_plan.py::test_clean_up_reads_no_ended_job_that_is_to_stay",
                "tests/behaviour/storage/test_prune.py::test_8_7_a_batch_is_bounded_and_spared_jobs_do_not_stop_the_next",
            ),
        ),
        Lesson(
            47,
            "One page of the admin took hundreds of queries.",
            "A page takes as many for one job as for many.",
            (
                "tests/admin/test_changelist.py::test_a_page_takes_as_many_queries_for_one_job_as_for_many",
                "tests/admin/test_detail.py::test_the_number_of_queries_does_not_grow",
            ),
        ),
        Lesson(
            48,
            "An upgrade locked the table for minutes.",
            "Indexes are built beside running workers.",
            (
                "tests/integration/storage/test_schema.py::test_rule_2_an_index_on_rows_is_built_beside_an_open_writer",
            ),
        ),
        Lesson(
            49,
            "Many enqueued the same unique job, and all waited for each other.",
            "Who finds the key taken holds up neither the job nor anybody else.",
            (
                "tests/integration/api/test_enqueue.py::test_a_duplicate_in_an_open_transaction_keeps_nobody_waiting",
            ),
        ),
        Lesson(
            50,
            "More jobs ran than the limit allowed.",
            "Counting and claiming are one transaction under one lock.",
            ("tests/behaviour/storage/test_claim.py::test_6_concurrent_claims_never_pass_the_global_limit",),
        ),
        Lesson(
            51,
            "Enqueueing, ends and clean-up brought each other into deadlocks.",
            "All take locks in one order, and a deadlock that another program brings about is tried again.",
            (
                "tests/behaviour/postgres/test_lock_order.py::test_19_cancel_against_settlement",
                "tests/behaviour/postgres/test_lock_order.py::test_19_a_deadlock_that_somebody_else_brings_about_is_tried_again",
            ),
        ),
        Lesson(
            52,
            "Two workers wanted the same row, and the loser crashed.",
            "The loser gets other rows or none; a conflict that is a fault is still an error.",
            (
                "tests/behaviour/storage/test_claim.py::test_6_concurrent_claims_share_the_rows_and_none_twice",
                "tests/behaviour/storage/test_insert.py::test_rule_7_a_sequence_behind_its_table_is_a_conflict_and_writes_nothing",
            ),
        ),
        Lesson(
            53,
            "Two unrelated locks had the same number.",
            "That costs a moment's waiting and breaks no limit.",
            (
                "tests/behaviour/storage/test_claim.py::test_20_queues_whose_locks_collide_keep_their_own_limits",
            ),
        ),
        Lesson(
            54,
            "A notification was too long, and the transaction failed.",
            "Notifications carry a queue's name alone, and one that is too long is left out.",
            (
                "tests/behaviour/storage/test_insert.py::test_rule_11_a_queue_whose_poke_would_not_fit_is_inserted_without",
            ),
        ),
        Lesson(
            55,
            "Notifications slowed down every commit.",
            "A process sends a queue one in a while, however many jobs it enqueues, and they can be switched off.",
            (
                "tests/behaviour/storage/test_insert.py::test_rule_11_auto_pokes_a_queue_at_most_once_an_interval",
                "tests/behaviour/storage/test_insert.py::test_rule_11_off_later_held_and_duplicate_jobs_poke_nobody",
            ),
        ),
        Lesson(
            56,
            "One queue with a backlog starved the others.",
            "Free places are shared between the queues that have work.",
            (
                "tests/behaviour/engine/test_queues.py::test_a_backlog_thirty_times_as_long_starves_no_other_queue",
            ),
        ),
    ),
    "Inputs and results": (
        Lesson(
            57,
            "Dates, UUIDs and decimals were refused, or came back as text.",
            "They arrive as what they were; what cannot is refused at the call, with its place.",
            (
                "tests/integration/api/test_enqueue.py::test_typed_arguments_travel_both_ways",
                "tests/integration/api/test_enqueue.py::test_what_cannot_be_stored_is_refused_with_its_path",
            ),
        ),
        Lesson(
            58,
            "Tests passed with arguments that production refused.",
            "Tests check inputs as production does.",
            ("tests/integration/testing/test_tools.py::test_inline_inputs_are_checked_as_in_production",),
        ),
        Lesson(
            59,
            "An error message held a character that the database refuses, and the job never ended.",
            "The message is cleaned, and the job ends.",
            (
                "tests/behaviour/storage/test_ack.py::test_25_an_error_that_jsonb_refuses_is_stored_all_the_same",
                "tests/behaviour/engine/test_outcomes.py::test_a_result_that_cannot_be_stored_is_a_clear_failure",
            ),
        ),
        Lesson(
            60,
            "A value was too large, and the job was tried again for ever.",
            "Inputs have a limit at the call, steps one that fails the job at once.",
            (
                "tests/integration/api/test_enqueue.py::test_ceilings_are_named",
                "tests/behaviour/engine/test_steps.py::test_a_value_over_the_ceiling_fails_the_job",
            ),
        ),
        Lesson(
            61,
            "The list of a job's errors grew to hundreds of megabytes.",
            "It keeps the first and the newest ones, cut to a size.",
            (
                "tests/behaviour/storage/test_ack.py::test_25_the_list_of_errors_is_bounded_as_with_entry_says",
            ),
        ),
    ),
    "Transactions, unique jobs, tests": (
        Lesson(
            62,
            "A job started before its data was committed, or although they never were.",
            "A job is part of your transaction; it can wait for the commit instead.",
            (
                "tests/integration/api/test_enqueue.py::test_others_see_the_job_after_the_commit",
                "tests/integration/api/test_enqueue.py::test_a_rollback_removes_the_job",
                "tests/integration/api/test_enqueue.py::test_enqueue_on_commit_waits_for_the_commit",
            ),
        ),
        Lesson(
            63,
            "Who enqueued a job in a transaction got no id.",
            "The id is there at once.",
            ("tests/integration/api/test_enqueue.py::test_others_see_the_job_after_the_commit",),
        ),
        Lesson(
            64,
            "A duplicate broke the caller's transaction.",
            "It does not, and the answer names the job that has the key.",
            (
                "tests/integration/api/test_enqueue.py::test_a_duplicate_leaves_the_transaction_usable_and_names_its_holder",
            ),
        ),
        Lesson(
            65,
            "Of two with one key the first was rolled back, and no job was left.",
            "The second one is inserted.",
            (
                "tests/behaviour/storage/test_insert.py::test_rule_8_a_key_whose_first_holder_is_rolled_back_goes_to_who_waited",
            ),
        ),
        Lesson(
            66,
            "A unique job was in its own way when it was tried again.",
            "It keeps its key; where another has it meanwhile, a retry says so.",
            (
                "tests/behaviour/storage/test_insert.py::test_5_2_a_job_that_runs_again_is_not_in_the_way_of_its_own_key",
                "tests/behaviour/storage/test_retry.py::test_9_a_key_that_is_held_again_is_reported_with_its_holder",
            ),
        ),
        Lesson(
            67,
            "Enqueueing the same key again reset a running job.",
            "A running job stays as it is.",
            (
                "tests/behaviour/storage/test_insert.py::test_5_2_a_key_asked_for_again_leaves_its_running_job_as_it_is",
            ),
        ),
        Lesson(
            68,
            "In tests jobs that wait for the commit vanished.",
            "`drain()` runs them once the callbacks are captured.",
            (
                "tests/integration/testing/test_drain.py::InATestCase::test_on_commit_needs_captured_callbacks",
            ),
        ),
        Lesson(
            69,
            "The test database could not be dropped: somebody was connected.",
            "`drain()` leaves no connection behind.",
            (
                "tests/integration/testing/test_drain.py::test_no_connection_is_left_that_would_keep_the_database_from_being_dropped",
            ),
        ),
        Lesson(
            70,
            "Running jobs at once closed the test's own connection.",
            "It stays open.",
            (
                "tests/integration/testing/test_drain.py::test_the_callers_connection_stays_open",
                "tests/integration/testing/test_tools.py::test_inline_the_callers_connection_stays_open_in_its_transaction",
            ),
        ),
    ),
    "Running it": (
        Lesson(
            71,
            "A job with an event loop of its own locked the worker, or plain jobs ran one by one.",
            "They run side by side, each in a thread of its own.",
            (
                "tests/behaviour/engine/test_worker_process.py::test_jobs_with_event_loops_of_their_own_run_side_by_side",
            ),
        ),
        Lesson(
            72,
            "A job was cancelled as it ended, and its end raised an error.",
            "It has ended, and nobody complains.",
            (
                "tests/behaviour/storage/test_cancel.py::test_a_job_that_has_ended_is_left_alone",
                "tests/unit/contract/test_outcome.py::test_22_a_request_to_cancel_ends_what_would_go_on_and_nothing_else",
            ),
        ),
        Lesson(
            73,
            "A job was shown as cancelled while its code still ran.",
            'It is "running" until its code has stopped or its thread is abandoned after a timeout.',
            (
                "tests/behaviour/storage/test_cancel.py::test_8_6_a_running_job_is_asked_to_stop",
                "tests/integration/worker/test_lifecycle.py::test_a_stuck_thread_times_out_and_its_process_is_replaced",
            ),
        ),
        Lesson(
            74,
            "A worker that was stopping ignored cancellations.",
            "They reach its jobs until the last one has ended.",
            (
                "tests/behaviour/engine/test_worker_process.py::test_a_running_job_can_be_cancelled_while_its_worker_stops",
            ),
        ),
        Lesson(
            75,
            "Changed code was not loaded, or the reloader's thread could not set signals up.",
            "`--reload` replaces processes when code changes, and a worker runs in any thread.",
            (
                "tests/integration/worker/test_lifecycle.py::test_changed_code_is_reloaded",
                "tests/integration/worker/test_lifecycle.py::test_a_worker_in_a_thread_leaves_the_signals_to_its_process",
            ),
        ),
        Lesson(
            76,
            "The worker did not start on a platform that lacks some signals.",
            "It does without them.",
            ("tests/integration/worker/test_lifecycle.py::test_a_platform_without_user_signals_runs_jobs",),
        ),
        Lesson(
            77,
            "Memory grew until somebody restarted everything.",
            "A process that ran many jobs or grew large is replaced without a gap.",
            (
                "tests/integration/worker/test_lifecycle.py::test_child_is_recycled_without_a_gap",
                "tests/integration/worker/test_lifecycle.py::test_a_memory_limit_below_an_idle_process_is_said_and_replaces_nothing",
            ),
        ),
        Lesson(
            78,
            "The system killed a process for its memory, and the worker ended as if all was well.",
            "The process is replaced, and a worker that cannot do so ends with an error.",
            (
                "tests/integration/worker/test_lifecycle.py::test_job_that_kills_its_process_burns_attempts_and_the_child_is_replaced",
                "tests/integration/worker/test_lifecycle.py::test_worker_that_cannot_start_its_children_ends_with_an_error",
            ),
        ),
        Lesson(
            79,
            "A worker lived for days and took no job.",
            "Each tells when it last asked for work, and the admin and `belay_stats` name one that does not.",
            (
                "tests/admin/test_overview.py::test_a_worker_that_lives_and_claims_nothing",
                "tests/integration/commands/test_jobs.py::test_stats_name_a_worker_that_lives_and_claims_nothing",
            ),
        ),
        Lesson(
            80,
            "A job ended before its enqueuer had written it down, and both wrote over each other.",
            "A job is there whole or not at all, and one run alone can end it.",
            (
                "tests/integration/api/test_enqueue.py::test_enqueueing_is_one_statement",
                "tests/behaviour/storage/test_ack.py::test_7_a_stale_attempt_changes_nothing",
            ),
        ),
        Lesson(
            81,
            "Whoever could edit schedules could run any code.",
            "Only this project's jobs can be chosen, and each change needs its permission.",
            (
                "tests/admin/test_cron.py::test_what_does_not_fit_is_said_at_its_field",
                "tests/admin/test_cron.py::test_each_change_needs_its_permission",
            ),
        ),
        Lesson(
            82,
            "A row in the database could make the worker run code, by pickle.",
            "Values are data. A pickle is refused and not opened.",
            ("tests/unit/contract/test_envelope.py::test_a_pickle_is_refused_and_not_opened",),
        ),
    ),
}
