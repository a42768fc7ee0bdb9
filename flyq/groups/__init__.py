"""Consumer groups: the coordinator, assignors and the committed offsets log."""
