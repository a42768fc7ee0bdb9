"""Authentication by password, token or certificate.

`logins.py` applies one policy for failed logins to all client ports.
"""
