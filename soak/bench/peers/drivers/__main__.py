"""Call a driver's function with JSON arguments and print its result as JSON."""

import inspect
import json
import os
import sys
from importlib import import_module

if "DJANGO_SETTINGS_MODULE" in os.environ:
    import django

    django.setup()

driver, function, *arguments = sys.argv[1:]
result = getattr(import_module(f".{driver}", __package__), function)(*map(json.loads, arguments))
if inspect.iscoroutine(result):
    import uvloop

    result = uvloop.run(result)
print(json.dumps(result))
