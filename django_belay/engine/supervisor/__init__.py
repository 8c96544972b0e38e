"""The supervisor, which manages worker processes, leases and schedules. Its entry point is in ``main``."""
