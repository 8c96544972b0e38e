"""Tests that build a Django project and drive it through ``manage.py``, as a user would."""
