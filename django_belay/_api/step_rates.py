"""An operator's actions on the rate limits of steps, and their part in the statistics of queues."""

from django_belay import conf
from django_belay.db import storage_for_client
from django_belay.exceptions import InvalidInput, Unavailable
from django_belay.parsing import hint_for
from django_belay.records.step_limits import StepLimit, get_pause_prefix


def check_name(name: str) -> None:
    """Raise ``InvalidInput`` unless a limit is in ``RATES`` or still has a line."""
    rates = conf.get().rates
    if name not in rates and not _list_lines(name):
        hint = hint_for(name, rates, "Check the spelling.")
        raise InvalidInput(f'Rate limit {name!r} is not in BELAY["RATES"]. {hint}')


def lift_pause(name: str) -> int:
    """End the pauses of all keys of a limit, and return how many keys were paused. Workers then wake its jobs."""
    check_name(name)
    storage, clock = storage_for_client().storage, conf.clock()
    lifted = storage.lift_step_pauses(get_pause_prefix(name), now=clock.now())
    # This includes the keys that had no pause, so that repeating an interrupted call completes it.
    try:
        for limit in _list_lines(name):
            storage.make_step_line_due(limit, now=clock.now())
    except Unavailable as error:
        raise Unavailable(
            f"Rate limit {name!r} is no longer paused, but its jobs were not woken. "
            f"Run 'belay_rate lift' again. {error}"
        ) from error
    return lifted


def _list_lines(name: str) -> list[StepLimit]:
    lines = storage_for_client().storage.list_step_lines({}, due_at=None)
    return [StepLimit.from_signature(one, signature, key) for one, key, signature in lines if one == name]
