"""Raft consensus over opaque commands, independent of the metadata that they encode.

`core/machine.py` is the state machine, which `driver.py` and `writer.py` drive. PySyncObj, behind `core/library.py`,
decides votes, log agreement and commits. FlyQ supplies the journal, transport, timers, leases and snapshots, and guards
against the library's known defects; see docs/internals/raft.md.
"""
