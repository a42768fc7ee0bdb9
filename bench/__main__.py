"""`python -m bench`: the unpublished rows for one busy client, and then those for many small ones."""

from __future__ import annotations

from bench.fleet.__main__ import SUITE as FLEET
from bench.headline.__main__ import SUITE as HEADLINE
from bench.headline.command import exit_with

if __name__ == "__main__":
    exit_with("bench", [HEADLINE, FLEET])
