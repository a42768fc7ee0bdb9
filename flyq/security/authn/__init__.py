"""Authentication by password, token, certificate or OAuth token.

`mechanisms.py` has the SASL exchanges. `logins.py` applies one policy for failed logins and sessions to all ports.
"""
