"""Run one attempt of a job and turn its return value or exception into an ack."""
