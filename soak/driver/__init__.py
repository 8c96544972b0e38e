"""The soak test's driver, which inserts jobs and checks their outcomes.

It depends only on the wire contract and never imports django_belay, so it can test workers in any language.
"""
