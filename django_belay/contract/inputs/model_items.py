"""The input codec of a chunk job whose arguments are the fields of a Pydantic model."""

from __future__ import annotations

import inspect
from collections.abc import Mapping
from typing import Any

from django_belay.contract.inputs import InputCodec
from django_belay.contract.json_value import JsonError
from django_belay.contract.pydantic_models import create_model, dump_model, load_model, members, model_fields

_Parameter = inspect.Parameter


class ModelArguments(dict[str, Any]):
    """The decoded arguments of a job, and the model instance that they belong to."""

    def __init__(self, item: Any) -> None:
        super().__init__(members(item) or {})
        self.item = item


class ModelInputCodec(InputCodec):
    """Checks argument names as for a function, and leaves their values to Pydantic."""

    __slots__ = ()

    def __init__(self, model: type) -> None:
        parameters = [
            _Parameter(
                name, _Parameter.KEYWORD_ONLY, default=_Parameter.empty if field.is_required() else ...
            )
            for name, field in model_fields(model).items()
        ]
        if getattr(model, "model_config", {}).get("extra") == "allow":
            parameters.append(_Parameter("_extra", _Parameter.VAR_KEYWORD))
        super().__init__(model, inspect.Signature(parameters), takes_context=False)
        self._positional = self.parameters

    def decode(self, input: Mapping[str, Any], *, path: str = "input") -> ModelArguments:
        try:
            return ModelArguments(load_model(self._function, input))
        except JsonError as error:
            raise error.as_invalid_input(path) from None

    def normalize(self, input: Mapping[str, Any]) -> dict[str, Any]:
        return dict(dump_model(self._function, self.decode(input).item, exact=False))

    def describe_arguments(self) -> str:
        return ", ".join(name if name in self.required else f"{name} (optional)" for name in self.parameters)

    def _encode(self, arguments: Mapping[str, Any], path: str) -> dict[str, Any]:
        try:
            if isinstance(arguments, ModelArguments):
                item = arguments.item
            else:
                item = create_model(self._function, super()._encode(arguments, path))
            return dict(dump_model(self._function, item, exact=True))
        except JsonError as error:
            raise error.as_invalid_input(path) from None
