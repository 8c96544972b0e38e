"""The protocols of the contract in small worlds, every interleaving of them tried.

What decides is the product's own: the pure rules of ``django_belay/contract``. What a storage adds,
transactions and what they see, is one move each. ``tests/behaviour/postgres/test_interleavings.py`` has the same
protocols on PostgreSQL.
"""
