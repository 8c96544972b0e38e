"""Helpers that ``test_final_work.py`` shares with other test modules."""

from tests.integration.api.programs import do
from tests.integration.commands.advice_helpers import rent


def pay(ctx):
    rent("charge")
    ctx.withdraw_undo(rent, "charge")


def stay(ctx):
    rent("hold")
    pay(ctx)
    do("receipt")
    do("payout", flaky=True)


def after_on_abort(ctx):
    ctx.on_abort(do, "mark")
    pay(ctx)
    do("payout", flaky=True)


def after_handler(ctx):
    pay(ctx)
    try:
        do("payout", flaky=True)
    except ConnectionError:
        do("mark")
        raise
