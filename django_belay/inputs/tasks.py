"""The input of another framework's task, which holds the task's arguments as ``args`` and ``kwargs``."""

from __future__ import annotations

import inspect
from collections.abc import Mapping
from typing import Any

from django_belay.inputs import InputCodec
from django_belay.inputs.signatures import omit_defaults, read_signature


class TaskCodec(InputCodec):
    """The codec of a job function that runs a task.

    The function's ``task`` attribute has the task's ``func`` and ``takes_context``.
    """

    @property
    def _task(self) -> Any:
        return self._function.task  # type: ignore[attr-defined]

    @property
    def call_signature(self) -> inspect.Signature:
        signature = read_signature(self._task.func)
        return signature.replace(parameters=list(signature.parameters.values())[self._task.takes_context :])

    def normalize(self, input: Mapping[str, Any]) -> dict[str, Any]:
        bound = self.call_signature.bind(*input.get("args", ()), **input.get("kwargs", {}))
        return omit_defaults(bound.signature, bound.arguments)
