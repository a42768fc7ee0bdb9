"""Network transports for client and inter-broker connections.

- `server.py` decodes frames within a memory budget, and drives the state machine in `closing.py`.
- `scheduler.py` serves the first request of an event loop iteration at once, and the others together: one append per
  partition, and then all responses.
- `pending.py` passes the result of a write or commit to its connection, without a future.
- `native_throttle.py` delays throttled native requests while others overtake them.
- `admission.py` applies one connection limit and TCP keepalive to all client ports.
- `confidential.py` says which connections may carry a secret, and `rejected_certificates.py` why a handshake failed.
"""
