"""Prints what importing the named modules changes outside FlyQ, as JSON. The first argument is the mode.

`dependencies` prints the other modules that the imports load. `changes` reads that list from standard input and imports
it first, so that a library's own side effects are not counted.
"""

import asyncio
import gc
import importlib
import json
import logging
import os
import signal
import socket
import sys
import threading
import warnings


def is_foreign(name):
    """Cython's extensions register their types in a module that they share."""
    return name.partition(".")[0] not in ("flyq", "__main__", "__mp_main__") and not name.startswith("_cython_")


def attributes(modules):
    """Return the attributes of the named modules and of their classes."""
    found = {}
    for name in modules:
        for key, value in list(getattr(sys.modules[name], "__dict__", {}).items()):
            found[f"{name}.{key}"] = value
            if issubclass(type(value), type) and vars(value).get("__module__") == name:
                found |= {f"{name}.{key}.{member}": each for member, each in vars(value).items()}
    return found


def settings(objects):
    """Return the process-wide state that changes without an assignment to an attribute."""
    found = {
        "signal handlers": {number: signal.getsignal(number) for number in signal.valid_signals()},
        "warnings filters": list(warnings.filters),
        "environment": dict(os.environ),
        "working directory": os.getcwd(),
        "import path": (list(sys.path), list(sys.path_hooks)),
        # FlyQ's own finders serve only its own modules.
        "import finders": [each for each in sys.meta_path if is_foreign(each.__module__)],
        "threads": threading.enumerate(),
        "garbage collector": (gc.isenabled(), gc.get_threshold(), gc.get_freeze_count(), list(gc.callbacks)),
        "interpreter": (sys.gettrace(), sys.getprofile(), sys.getswitchinterval(), sys.getrecursionlimit()),
        "asynchronous generator hooks": sys.get_asyncgen_hooks(),
        "socket timeout": socket.getdefaulttimeout(),
        "event loop policy": vars(asyncio.events).get("_event_loop_policy"),
        "logging": (logging.root.manager.disable, logging.getLevelNamesMapping()),
    }
    for name, logger in {"root": logging.root, **logging.root.manager.loggerDict}.items():
        if is_foreign(name) and isinstance(logger, logging.Logger):
            state = {key: list(value) if isinstance(value, list) else value for key, value in vars(logger).items()}
            found[f"logger {name}"] = (type(logger), state | {"_cache": None})
    if registry := sys.modules.get("sqlalchemy.event.registry"):
        found["SQLAlchemy listeners"] = set(registry._key_to_collection)
    for name, value in objects.items():
        if type(value).__name__.endswith("Signal") and hasattr(value, "receivers"):  # of Django or Celery
            found[f"receivers of {name}"] = list(value.receivers)
    return found


def changes(names):
    modules = [name for name in sys.modules if is_foreign(name)]
    before = attributes(modules)
    old_settings = settings(before)
    for name in names:
        importlib.import_module(name)
    after, new_settings = attributes(modules), settings(before)
    missing = object()
    changed = [key for key in before | after if before.get(key, missing) is not after.get(key, missing)]
    return changed + [key for key in old_settings | new_settings if old_settings.get(key) != new_settings.get(key)]


def set_up_django():
    import django
    from django.conf import settings

    settings.configure()
    django.setup()


def main(mode, *names):
    set_up_django()
    if mode == "dependencies":
        for name in names:
            importlib.import_module(name)
        return [name for name, module in sys.modules.items() if is_foreign(name) and getattr(module, "__spec__", None)]
    for name in json.load(sys.stdin):
        try:
            importlib.import_module(name)
        except ImportError:  # an extension module has created it
            continue
    return changes(names)


if __name__ == "__main__":
    print(json.dumps(main(*sys.argv[1:])))
