"""Verifies OAuth tokens with keys that it fetches from their providers.

`download.py` fetches a provider's keys, `keys.py` keeps them current, and `verifier.py` serves the logins. A broker
imports these modules only if it has an `[oauth]` section.
"""
