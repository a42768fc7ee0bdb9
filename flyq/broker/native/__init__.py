"""Request handling for the native protocol."""
