"""Leader and follower state machines, without I/O."""
