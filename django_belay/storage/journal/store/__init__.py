"""The Storage protocol on a Store-v2 journal: in-memory rows whose changes are persisted as records."""
