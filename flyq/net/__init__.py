"""Network transports for client and inter-broker connections."""
