"""Helpers that ``test_old_keys.py`` shares with other test modules."""

from datetime import timedelta

from django_belay import current_step, job, step
from tests.integration.api.programs import done

WARNING = "Check with the service first"
LATE = timedelta(hours=25)


@step
def charge(is_answered: bool = False):
    done.append(current_step().idempotency_key)
    if not is_answered:
        raise TimeoutError


@job(kind="keys.payment", max_attempts=1)
def payment():
    charge()
