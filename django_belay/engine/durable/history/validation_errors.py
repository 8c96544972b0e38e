"""Store and restore the validation errors of Django, Pydantic and Django REST framework.

Django formats ``message % params`` each time that a message is read. Either may be more than plain data, such as a
lazy plural or a model instance, so the resulting text is stored too. REST framework keeps its codes on a subclass of
``str``. Both are stored as extra attributes.
"""

import ast
import json
import sys
from contextlib import suppress
from typing import Any

from django_belay.contract.job import JSON

_DJANGO = "django.core.exceptions:ValidationError"
_PYDANTIC = "pydantic_core._pydantic_core:ValidationError"
_REST_FRAMEWORK = "rest_framework.exceptions:APIException"
_TEXT = "_belay_text"
_CODES = "_belay_codes"


class _Template(str):
    """A message that formats to the text that it had in the original error."""

    text: str

    def __mod__(self, params: object) -> str:
        return self.text


def extend_state(error: Any, classes: list[str], state: dict[str, object]) -> dict[str, object]:
    """Return the attributes to store. The first ones take precedence if there is no room for all."""
    if hasattr(type(error), "from_exception_data"):  # Pydantic
        return {**state, "title": error.title, "_line_errors": error.errors()}
    if _REST_FRAMEWORK in classes:
        return {**state, _CODES: error.get_codes()}
    if _DJANGO in classes:
        state.pop(_TEXT, None)  # The placeholder of an error that was itself restored.
        if "message" in state and (error.params or type(error.message) is not str):
            return {_TEXT: _format(error), **state}
    return state


def omit_input(classes: list[str], name: str, value: Any) -> object:
    """Return an attribute that was too large without the value that failed validation, or ``None``."""
    if name == "_line_errors" and _PYDANTIC in classes and type(value) is list:
        return [{**line, "input": object()} for line in value]
    if name == "params" and _DJANGO in classes and type(value) is dict and "value" in value:
        return {**value, "value": object()}
    return None


def complete_record(data: dict[str, JSON]) -> dict[str, JSON]:
    """Fill in the attributes without which Django cannot read a single error's message."""
    attributes = dict(data["attributes"])
    if _DJANGO not in data["classes"] or "message" not in attributes:
        return data
    defaults: dict[str, JSON] = {"error_list": ["list", [["self", None]]]}
    if _TEXT not in attributes and data["classes"][0] == _DJANGO:
        with suppress(Exception):  # Earlier releases stored only str(error), which is repr([text]).
            [text] = ast.literal_eval(data["message"])
            attributes[_TEXT] = ["str", json.dumps(text)]
    if attributes.get(_TEXT):
        defaults |= {"message": attributes[_TEXT], "params": ["tuple", [None]]}
    attributes |= {name: value for name, value in defaults.items() if attributes.get(name) is None}
    return {**data, "attributes": attributes}


def lacks_only_inner_errors(data: dict[str, JSON]) -> bool:
    """Return whether there was room for the arguments of Django's error, but not for the errors made from them."""
    missing = [name for name, value in data["attributes"].items() if value is None]
    return _DJANGO in data["classes"] and missing in (["error_list"], ["error_dict"])


def rebuild_inner_errors(error: Exception) -> None:
    sys.modules["django.core.exceptions"].ValidationError.__init__(error, *error.args)


def restore_messages(error: Any) -> None:
    """Apply the extra attributes of a rebuilt exception, and remove them."""
    text, codes = vars(error).pop(_TEXT, None), vars(error).pop(_CODES, None)
    if codes is not None:
        error.detail = _add_codes(error.detail, codes)
    if text is None:
        return
    with suppress(Exception):
        if _format(error) == text:
            return
    error.message = _Template(error.message if error.params else text)
    error.message.text = text


def build_pydantic_error(cls: Any, title: str, lines: list[dict[str, Any]]) -> Any:
    for line in lines:
        if "url" not in line:  # Only pydantic's built-in error types have a URL.
            custom = sys.modules["pydantic_core"].PydanticCustomError
            line["type"] = custom(line["type"], line["msg"], line.get("ctx"))
    # Pydantic words some messages differently for JSON input, and an error does not expose its input type.
    error = cls.from_exception_data(title, lines, input_type="json")
    is_same = [line["msg"] for line in error.errors()] == [line["msg"] for line in lines]
    return error if is_same else cls.from_exception_data(title, lines)


def _format(error: Any) -> str:
    return str(error.message % error.params if error.params else error.message)


def _add_codes(detail: Any, codes: Any) -> Any:
    if isinstance(detail, dict):
        return {key: _add_codes(item, codes[key]) for key, item in detail.items()}
    if isinstance(detail, list):
        return list(map(_add_codes, detail, codes, strict=False))
    return sys.modules["rest_framework.exceptions"].ErrorDetail(detail, codes)
