"""Request handling for the native protocol.

`pipeline.py` receives each decoded frame. If another broker is the leader, `forwarding/` can forward the request there,
for one hop, with its principal.
"""
