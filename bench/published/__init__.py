"""The benchmark behind the manual's results page: `make bench`."""
