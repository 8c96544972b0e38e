"""Lets a journal owner and its clients run different releases during a deployment.

It is also needed when they run the same release. Strict rate limits and waits for several signals are always sent in
the forms defined here, and actions use their released operations where possible.
"""
