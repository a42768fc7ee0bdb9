"""Consumer group membership, commits and the handler runner."""
