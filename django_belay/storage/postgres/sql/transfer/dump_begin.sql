-- dump_begin
-- Block all other writers, so that an export sees a consistent state.
LOCK TABLE belay_jobs, belay_steps, belay_events, belay_signals, belay_rate, belay_queues, belay_crons
    IN SHARE ROW EXCLUSIVE MODE
