"""The group coordinator's driver and the offsets topic."""
