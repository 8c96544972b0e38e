"""Model checks that explore every interleaving of small instances of the contract's protocols.

The models call the real state transitions in ``django_belay.contract`` and simulate only locks and
transactions. ``tests/behaviour/postgres/test_interleavings.py`` tests the same protocols on PostgreSQL.
"""
