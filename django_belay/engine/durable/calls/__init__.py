"""Match steps, child jobs, enqueues and events with their records, and make the calls that have none."""
