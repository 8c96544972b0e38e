"""Tests with connection poolers, failover, server limits and older PostgreSQL versions.

Some need Debian's pgbouncer and postgresql-15 packages.
"""
