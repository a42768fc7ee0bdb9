"""A codec whose import appends the process's PID to the file `children`."""

import os

decode = bytes

with open("children", "a") as file:
    print(os.getpid(), file=file)
