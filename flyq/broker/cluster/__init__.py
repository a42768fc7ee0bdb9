"""The control plane: consensus, registration and heartbeats."""
