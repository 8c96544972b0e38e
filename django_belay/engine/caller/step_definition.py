"""A ``@step`` function with its options, and the rules for names that apply before any job runs."""

from collections.abc import Callable
from dataclasses import dataclass
from functools import cached_property
from inspect import Signature
from typing import Any, Final, TypeAlias

from django_belay.contract.money import Cost
from django_belay.contract.names import is_reserved
from django_belay.contract.refusals import recurring
from django_belay.inputs import return_codec
from django_belay.inputs.scalars import TypeCodec
from django_belay.registry import JobOptions
from django_belay.utils.masking import UNSTORABLE

CostOption: TypeAlias = Cost | Callable[[Any], Cost] | None
Estimate: TypeAlias = Cost | Callable[..., Cost] | None


MAX_NAME_LENGTH = 255


def check_step_name(name: object) -> None:
    """Raise ``ValueError`` if ``name`` is not a valid step name."""
    if not isinstance(name, str) or not name:
        raise recurring(ValueError(f"A step name must be a non-empty string, got {name!r}."))
    if is_reserved(name):
        raise recurring(ValueError(f"Invalid step name {name!r}: names that start with '$' are reserved."))
    if len(name) > MAX_NAME_LENGTH or UNSTORABLE.search(name):
        raise recurring(
            ValueError(
                f"Invalid step name {name[:40]!r}: use at most {MAX_NAME_LENGTH} characters, "
                "without NUL characters or lone surrogates."
            )
        )


@dataclass(frozen=True, kw_only=True, eq=False)
class StepDefinition:
    """A ``@step`` function and its options.

    Attributes:
        retries: The options that it shares with jobs.
        given: The names of those that the decorator sets, which override ``STEP_DEFAULTS``.
        is_defined_at_startup: Whether it was defined outside any job, so that other workers have it too.
    """

    function: Callable[..., Any]
    signature: Signature
    is_async: bool
    name: str
    cost: CostOption
    atomic: bool
    ignored: set[str]
    retries: JobOptions
    given: set[str]
    rate: tuple[str, ...] = ()
    rate_key: str | Callable[..., object] | None = None
    estimate: Estimate = None
    undo: Callable[..., Any] | None = None
    undo_unfinished: bool = False
    no_effect_on: tuple[type[Exception], ...] = ()
    is_defined_at_startup: bool = True

    @cached_property
    def simple_parameters(self) -> tuple[str, ...] | None:
        """The names of the parameters, if each can be passed both by position and by name."""
        parameters = self.signature.parameters
        is_simple = all(one.kind is one.POSITIONAL_OR_KEYWORD for one in parameters.values())
        return tuple(parameters) if is_simple else None

    @cached_property
    def codec(self) -> TypeCodec:
        return return_codec(self.function)

    @cached_property
    def identifier(self) -> tuple[str, ...]:
        """What stays the same if a local function is defined again."""
        return self.function.__module__, self.function.__qualname__, self.name


#: The parameter of an undo that gets the return value of its step.
RESULT: Final = "result"
