"""Read access to the inspection index, a SQLite copy of the journal for the models and the admin."""
