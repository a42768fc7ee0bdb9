"""Produce requests and producer ids.

`produce.py` validates and appends the batches of a request, which waits in `flyq.broker.write_request`.
`early_writes.py` delays a transactional batch that arrives before the leader's image shows its transaction open.
"""
