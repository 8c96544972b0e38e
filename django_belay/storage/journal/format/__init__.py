"""Encoders and decoders for the Store-v2 file format. This package does no I/O.

Decoders report the first check that fails, so the order of their checks is part of the format.
See docs/internals/store-v2.md.
"""
