"""Configuration and wiring: turns settings into a running broker."""
