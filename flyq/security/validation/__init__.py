"""Record validators and their worker processes."""
