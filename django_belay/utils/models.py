"""Recognize a model instance without importing Django."""


def is_model(value: object) -> bool:
    cls = type(value)
    # Models have a metaclass, and looking up a missing attribute is slow.
    return type(cls) is not type and hasattr(getattr(cls, "_meta", None), "concrete_model")
