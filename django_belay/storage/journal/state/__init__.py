"""The journal's in-memory state, built by applying decoded records. This package does no I/O.

A core job is described entirely by standard Store-v2 records. An extended job uses features that those
records cannot express, so it is stored as a row in extension records. The base is the snapshot written by
the last compaction, and the tail is the records appended since. See docs/internals/store-v2.md.
"""
