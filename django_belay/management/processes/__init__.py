"""Entry points of the subprocesses that workers and the admin start with ``python -m``."""
