"""The schema registry of a broker. `flyq.registry` has its rules.

Every broker keeps `_schemas` in memory (`follower`) and answers reads itself (`handlers`). Only the leader of the
topic's partition changes it (`writer`). Other parts of the broker use `SchemaFollower`.
"""
