"""Importing this lets an exit handler be the first to import the client.

Once the interpreter has joined its threads, importing the standard pools fails, because they register a handler for
that moment. The client uses its own pool then, and needs only their classes.
"""

import threading
from importlib import import_module

if vars(threading).get("_SHUTTING_DOWN"):
    vars(threading)["_SHUTTING_DOWN"] = False
    try:
        import_module("concurrent.futures.thread")
        import_module("concurrent.futures.process")
    finally:
        vars(threading)["_SHUTTING_DOWN"] = True
