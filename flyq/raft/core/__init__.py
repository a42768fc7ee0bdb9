"""The Raft state machine around PySyncObj, without I/O."""
