"""`launcher.py ROOT MODULE [ARGUMENT...]`: run a module only if `flyq` is imported from ROOT.

The working tree is installed too, so a wrong search path would silently test it against itself.
"""

import runpy
import sys
from pathlib import Path

import flyq

if __name__ == "__main__":
    root, module = sys.argv[1:3]
    if [Path(path).resolve() for path in flyq.__path__] != [Path(root, "flyq").resolve()]:
        sys.exit(f"expected flyq from {root}, imported it from {flyq.__path__}")
    del sys.argv[1:3]
    runpy.run_module(module, run_name="__main__", alter_sys=True)
