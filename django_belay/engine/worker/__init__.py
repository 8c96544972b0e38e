"""The worker process, which claims, runs and acks jobs. Its entry point is in ``process``."""
