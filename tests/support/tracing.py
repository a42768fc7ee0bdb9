"""Record the Python code that a block runs, as a measure of work that does not depend on time."""

import gc
import sys
from contextlib import contextmanager


@contextmanager
def traced():
    """Yield a list that receives the module name of each call, line and return in this thread."""
    modules = []

    def trace(frame, event, argument):
        modules.append(frame.f_globals.get("__name__", ""))
        return trace

    previous, was_collecting = sys.gettrace(), gc.isenabled()
    gc.disable()  # a collection would add its callbacks, and the finalizers of unrelated objects
    sys.settrace(trace)
    try:
        yield modules
    finally:
        sys.settrace(previous)
        if was_collecting:
            gc.enable()
