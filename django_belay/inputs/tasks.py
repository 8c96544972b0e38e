"""The input of another framework's task, which holds the task's arguments as ``args`` and ``kwargs``."""

import inspect
from collections.abc import Mapping
from functools import cached_property
from typing import Any

from django_belay.contract.json_value import check_json
from django_belay.exceptions import InvalidInput
from django_belay.inputs import InputCodec
from django_belay.inputs.signatures import omit_defaults, read_signature


class TaskCodec(InputCodec):
    """The codec of a job function that runs a task.

    The function's ``task`` attribute has the task's ``func`` and ``takes_context``, and may have
    ``decode(input)``, which returns the ``args`` and ``kwargs`` of an input in another format.
    """

    @property
    def _task(self) -> Any:
        return self._function.task  # type: ignore[attr-defined]

    @property
    def call_signature(self) -> inspect.Signature:
        signature = read_signature(self._task.func)
        return signature.replace(parameters=list(signature.parameters.values())[self._task.takes_context :])

    @cached_property
    def named_objects(self) -> int:
        """The input itself, and its ``kwargs`` unless the task has ``**kwargs``."""
        parameters = self.call_signature.parameters.values()
        return 1 if any(parameter.kind is parameter.VAR_KEYWORD for parameter in parameters) else 2

    def decode(self, input: Mapping[str, Any], *, path: str = "input") -> dict[str, Any]:
        if isinstance(input, Mapping) and "args" in input and "kwargs" in input:  # See with_argument().
            input = {name: value for name, value in input.items() if name in self.parameters}
        return super().decode(input, path=path)

    def wrap_arguments(self, arguments: Mapping[str, Any]) -> Mapping[str, Any]:
        """Leave ``args`` and ``kwargs`` as they are, because they are already a task's input."""
        if not arguments or (
            arguments.keys() & {"args", "kwargs"} and arguments.keys() <= set(self.parameters)
        ):
            return arguments
        try:
            self.call_signature.bind_partial(**arguments)
        except TypeError as error:
            raise InvalidInput(str(error), path="input") from None
        return {"args": [], "kwargs": dict(arguments)}

    def normalize(self, input: Mapping[str, Any]) -> dict[str, Any]:
        bound = self.call_signature.bind(*input.get("args", ()), **input.get("kwargs", {}))
        return omit_defaults(bound.signature, bound.arguments)

    def list_arguments(self, decoded: Mapping[str, Any]) -> dict[str, Any]:
        """Also include ``args`` and ``kwargs``, from which a key function may have computed a held key."""
        args, kwargs = decoded.get("args", ()), decoded.get("kwargs", {})
        named = self.call_signature.bind_partial(*args).arguments
        return {**named, **kwargs, **decoded}

    def get_argument(self, input: Mapping[str, Any], name: str, *, keeps_lists: bool = False) -> Any:
        try:
            call = getattr(self._task, "decode", dict)(input)
            bound = self.call_signature.bind_partial(*call.get("args", ()), **(call.get("kwargs") or {}))
            bound.apply_defaults()
            value = {**bound.arguments, **bound.kwargs}[name]
            is_list = keeps_lists and isinstance(value, list | tuple | set | frozenset)
            value = list(map(_to_scalar, value)) if is_list else _to_scalar(value)
            check_json(value, path=name)
        except Exception as error:  # The call is invalid or unreadable, which is for its run to report.
            raise KeyError(name) from error
        return value

    def with_argument(self, input: Mapping[str, Any], name: str, value: Any) -> dict[str, Any]:
        return dict(input) if name in self.parameters else {"args": [], "kwargs": {}, **input, name: value}


def _to_scalar(value: object) -> str | int | None:
    return value if isinstance(value, str | int | None) else str(value)
