"""A Django app that defines the jobs and tasks used in tests."""
