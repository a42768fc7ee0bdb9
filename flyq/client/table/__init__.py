"""`Client.table`: a compacted topic as a mapping in memory.

A `Follower` loads the topic into `Entries`, applies later records, and checks that none was missed. `Table` publishes
those entries for `Lookups`, and replaces a follower that cannot continue.
"""
