"""`python -m bench.oauth`: measure the selected rows and print their table."""

import signal
import sys

from bench.oauth.runner import main

if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # stop the broker, as on Ctrl-C
    sys.exit(main(sys.argv[1:]))
