"""The Django app for the soak test's default worker. Set ``SOAK_WORKER`` to use a different worker."""
