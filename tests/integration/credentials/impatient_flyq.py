"""The `flyq` command, without the half minute for which it tolerates refused credentials."""

import runpy

from flyq.program import refusals

if __name__ == "__main__":
    refusals.GRACE_SECONDS, refusals.CHECK_SECONDS = 0.0, 0.1
    runpy.run_module("flyq", run_name="__main__", alter_sys=True)
