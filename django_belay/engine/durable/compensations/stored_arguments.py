"""Convert the arguments of a compensation to and from JSON. They are a job's arguments, or saved model instances."""

from collections.abc import Callable, Mapping, Sequence
from functools import cache
from typing import Any, Final

from django_belay.contract.json_value import to_jsonb
from django_belay.engine.services import Services
from django_belay.exceptions import ConfigurationError, InvalidInput
from django_belay.inputs import InputCodec
from django_belay.utils.models import is_model

#: The key of the input that has the references to instances, by parameter.
_INSTANCES: Final = "instances()"


def encode(
    services: Services,
    step: Callable[..., Any],
    args: Sequence[Any],
    kwargs: Mapping[str, Any],
    *,
    path: str,
    omit: Sequence[str] = (),
) -> tuple[dict[str, Any], bytes]:
    """Return the input to store and its JSON bytes, or raise ``InvalidInput``. ``omit`` names parameters to skip."""
    arguments = InputCodec.for_function(step, skip_first=None).bind(args, kwargs, path)
    references = {}
    for name, value in arguments.items():
        items = value if type(value) in (list, tuple) else [value]
        if items and all(map(is_model, items)):
            try:
                described = [services.hooks.describe_instance(item) for item in items]
            except ValueError as error:
                raise InvalidInput(str(error), path=f"{path}.{name}") from None
            references[name] = described if items is value else described[0]
    others = {name: value for name, value in arguments.items() if name not in references}
    max_depth = services.options.max_depth
    input = _get_codec(step, frozenset([*references, *omit])).encode(
        (), others, path=path, max_depth=max_depth
    )
    return to_jsonb(
        {**input, _INSTANCES: references} if references else input, path=path, max_depth=max_depth
    )


def decode(
    services: Services, step: Callable[..., Any], input: Mapping[str, Any], *, omit: Sequence[str] = ()
) -> dict[str, Any]:
    """Return the keyword arguments for a stored input. This loads its instances."""
    others, load = dict(input), services.hooks.load_instance
    references = others.pop(_INSTANCES, {})
    arguments = _get_codec(step, frozenset([*references, *omit])).decode(others)
    for name, value in references.items():
        arguments[name] = list(map(load, value)) if isinstance(value, list) else load(value)
    return arguments


@cache
def _get_codec(step: Callable[..., Any], omitted: frozenset[str]) -> InputCodec:
    """Return the codec for the other parameters. One such as ``order: Order | None`` accepts any JSON value."""
    signature = InputCodec.for_function(step, skip_first=None).call_signature
    parameters = []
    for parameter in signature.parameters.values():
        if parameter.name in omitted:
            continue
        try:
            InputCodec(step, signature.replace(parameters=[parameter]), takes_context=False).compile()
            parameters.append(parameter)
        except ConfigurationError:
            parameters.append(parameter.replace(annotation=parameter.empty))
    return InputCodec(step, signature.replace(parameters=parameters), takes_context=False)
