"""Keep the fingerprints of a job that a release up to 2.0 started. They are also part of its names and keys."""

from django_belay.engine.caller.current import find_caller


def has_old_fingerprints() -> bool:
    """Return whether the calling job ignores read-only mappings, and counts the cached properties of ``self``."""
    caller = find_caller()
    if caller is None or not (caller[0].has_calls and caller[0].steps.has_history):
        return False
    return caller[0].steps.history.oldest_version < 4
