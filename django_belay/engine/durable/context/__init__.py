"""The ``ctx`` objects that job code calls."""
