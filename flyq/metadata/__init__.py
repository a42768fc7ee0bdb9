"""The cluster metadata state machine: commands produce records, which are replayed into an immutable image."""
