"""Tests with connection poolers, failover, server limits and older PostgreSQL versions.

They are not part of the default run. Some need Debian's pgbouncer and postgresql-15 packages.
"""
