"""The Kafka listener: translates Kafka requests into calls of the broker's services.

For each family of APIs, `tables/` declares the messages, from which `codec.py` compiles codecs, and `handlers/`
translates them to service operations. `throttle.py` mutes a connection that exceeds a quota. `share_sessions.py` and
`share_pace.py` are state machines, which `handlers/share_fetch.py` drives. `framing.py` passes a request that is too
large for memory to `oversized.py`, which divides it into parts, and `part_responses.py` joins their responses.
"""
