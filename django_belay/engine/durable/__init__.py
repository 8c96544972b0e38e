"""Durable execution: run a job's code so that a later run can resume it from its step history."""
