"""Leader and follower state machines, without I/O.

Start with `leader.py` and docs/internals/replication.md.

- Writes: `produce.py` accepts a batch, `push.py` adds it to the next frame for each follower, `follower.py` appends it,
  and `isr.py` advances the high watermark. `lease.py` ends a leader's authority before another is elected.
- Transactions: `admission.py` accepts a batch only while the image shows its transaction open. `markers.py` appends the
  marker and reports it once it is replicated. The metadata keeps its position, so that `lost_markers.py` can tell which
  markers a log has lost.
- Restarts: a restarted leader compares its log with the other replicas, and hands over to a later one
  (`comparison.py`). A follower keeps a tail that may have been acknowledged (`peer_restarts.py`). A leader repeats its
  followers' deletions (`follower_starts.py`).
- Moves: `copying.py` fills new replicas within the throttle.
"""
