"""The broker's data directory: manifest, markers and checkpoints."""
