-- Whether j, the current job of a debounce key, has yet to start. A continuation belongs to an earlier run.
j.started_at IS NULL AND NOT j.meta ? '$first_job'
