"""Protocol-neutral broker operations. Adapters call `dispatcher`; `operations` declares what can be called.

Every request enters through `BrokerServices.execute` in `dispatcher.py`, with a principal and a message from
`flyq.model.messages`. It applies rate quotas, ACLs, auditing and creation quotas, and then calls the handler.
Kafka's writes enter through `execute_writes`, which needs no message unless it must evaluate ACLs.
`operations.py` declares each operation's handler, policies and routing. `proposer.py` checks a metadata command against
the current image and proposes it to the Raft leader.

A protocol adapter authenticates the client, enforces connection quotas and checks field limits while decoding. The
native, Kafka and REST listeners also charge rate quotas themselves, by bytes on the wire, and mark their requests
`metered`.
"""
