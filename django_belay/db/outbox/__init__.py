"""The outbox, a table in the project's database through which the journal takes part in transactions.

``table`` has its queries, ``client``, ``postponed`` and ``steps`` add writes to it, and ``relay`` delivers them.
``reads`` answers requests while there is no owner to deliver them to.
"""
