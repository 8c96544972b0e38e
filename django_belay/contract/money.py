"""Step costs and job budgets. The API takes dollars, which are stored as integer micro-dollars (§2)."""

import math
from dataclasses import dataclass
from decimal import Decimal, InvalidOperation

from django_belay.contract.job import MICROS_PER_DOLLAR

Dollars = Decimal | int | str

MAX_BIGINT = 2**63 - 1


def to_micros(usd: Dollars, *, round_up: bool = False) -> int:
    """Convert dollars to integer micro-dollars.

    Raises:
        ValueError: The amount is not a number, is negative, overflows ``bigint`` or, without ``round_up``, has
            more than six decimal places. Floats are rejected because they cannot represent 0.1 exactly.
    """
    if isinstance(usd, float | bool):
        raise ValueError(
            f"usd must be a Decimal, an int or a string such as '0.02', got the {type(usd).__name__} {usd!r}."
        )
    try:
        micros = Decimal(usd) * MICROS_PER_DOLLAR
    except (InvalidOperation, TypeError) as error:
        raise ValueError(f"usd must be a number, got {usd!r}.") from error
    if not micros.is_finite():
        raise ValueError(f"usd must be a finite number, got {usd!r}.")
    if not round_up and micros != micros.to_integral_value():
        raise ValueError(f"usd must have at most six decimal places, got {usd!r}.")
    if not 0 <= micros <= MAX_BIGINT:
        raise ValueError(f"usd must be between 0 and {MAX_BIGINT // MICROS_PER_DOLLAR}, got {usd!r}.")
    return math.ceil(micros)


def to_dollars(micros: int) -> Decimal:
    """Convert integer micro-dollars to dollars."""
    return Decimal(micros) / MICROS_PER_DOLLAR


def format_amount(usd: Decimal) -> str:
    """Format dollars exactly. An amount that is not whole has at least two decimal places."""
    whole, _, fraction = f"{usd:.6f}".partition(".")
    return f"{whole}.{fraction.rstrip('0'):0<2}" if int(fraction) else whole


@dataclass(slots=True, kw_only=True, frozen=True)
class Cost:
    """The cost of a step, which counts toward the job's budget.

    Attributes:
        usd: The cost in US dollars, as a ``Decimal``, an ``int`` or a string such as ``"0.02"``. The
            charge is rounded up to a millionth of a dollar.
        tokens: The number of tokens used.

    Raises:
        ValueError: An amount is negative, too large or a float.
    """

    usd: Dollars = 0
    tokens: int = 0

    def __post_init__(self) -> None:
        to_micros(self.usd, round_up=True)
        _check_tokens(self.tokens)

    @property
    def usd_micros(self) -> int:
        """The cost in micro-dollars (millionths of a dollar)."""
        return to_micros(self.usd, round_up=True) if self.usd else 0


@dataclass(slots=True, kw_only=True, frozen=True)
class Budget:
    """A limit on the total cost of a job's steps.

    Attributes:
        usd: The limit in US dollars, as a ``Decimal``, an ``int`` or a string, or ``None`` for no limit.
        tokens: The limit in tokens, or ``None`` for no limit.
        include_children: Whether the steps of the job's children and further descendants count too. They do unless
            it is false. A fork or a retry that omits it keeps what the job's budget covered.

    Raises:
        ValueError: An amount is negative, too large or a float, ``usd`` has more than six decimal places, or
            ``include_children`` is set without a limit.
    """

    usd: Dollars | None = None
    tokens: int | None = None
    include_children: bool | None = None

    def __post_init__(self) -> None:
        if self.include_children and self.usd is None and self.tokens is None:
            raise ValueError("include_children requires a limit in usd or tokens.")
        if self.usd is not None:
            to_micros(self.usd)
        if self.tokens is not None:
            _check_tokens(self.tokens)

    @property
    def usd_micros(self) -> int | None:
        """The limit in micro-dollars (millionths of a dollar), or ``None`` if there is no dollar limit."""
        return None if self.usd is None else to_micros(self.usd)


def covers_descendants(budget: Budget) -> bool:
    """Return whether a new job's budget has a limit, and applies it to the job's descendants."""
    return budget.include_children is not False and (budget.usd is not None or budget.tokens is not None)


def _check_tokens(tokens: int) -> None:
    if type(tokens) is not int or not 0 <= tokens <= MAX_BIGINT:
        raise ValueError(f"tokens must be an integer between 0 and {MAX_BIGINT}, got {tokens!r}.")
