"""Give the step of each model request the agent's ``rate``, ``rate_key`` and ``estimate``."""

from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

from django_belay._api.rate_options import RateKey, select_arguments
from django_belay.engine.caller.step_definition import Estimate
from django_belay.steps import require_job_run, step


class RequestLimits(NamedTuple):
    rate: str | Sequence[str] | None
    rate_key: RateKey
    estimate: Estimate

    def check(self, agent: str) -> None:
        """Reject invalid options now, and define a step from which the system checks compare them with ``RATES``."""
        if self != (None, None, None):
            step(name=f"{agent}/model", **self._asdict())(_request)

    def bind(self, arguments: Mapping[str, Any]) -> dict[str, Any]:
        """Return the options for a step without parameters. A request's messages must not be compared between runs."""

        def bind(function: Callable[..., object]) -> Callable[[], object]:
            return lambda: function(**select_arguments(function, arguments))

        options = {name: bind(value) if callable(value) else value for name, value in self._asdict().items()}
        if isinstance(key := self.rate_key, str):
            options["rate_key"] = lambda: arguments[key]
        return options

    def find_caps(self) -> dict[str, str]:
        """Return the name of a cap for each unit that one counts."""
        rates = require_job_run().services.options.rates
        names = [self.rate] if isinstance(self.rate, str) else self.rate or ()
        return {rates[name][0].unit: name for name in names if rates[name][0].is_cap}


def _request(user_prompt: object, deps: object, messages: object) -> None:
    """Stand for a model request, with the arguments that the options can name."""
