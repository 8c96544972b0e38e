"""The calls that can suspend a job: waits for signals, messages, timers and child jobs."""
