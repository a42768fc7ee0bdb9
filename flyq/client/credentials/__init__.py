"""What a client logs in with.

`login.py` checks the arguments of `connect` and selects a source: `tokens.py` has strings, files and functions, and
`token_endpoint.py` has an OAuth provider. The exchanges with a broker are in `flyq/client/cluster/login.py`.
"""
