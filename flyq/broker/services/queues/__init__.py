"""Fetches and acknowledgements of share groups, on top of `flyq.groups.share`."""
