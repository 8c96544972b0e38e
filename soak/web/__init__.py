"""A Django site on SQLite and the journal, with the traffic and checks that test it under faults."""
