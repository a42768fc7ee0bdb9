"""The client of a schema registry, and the codec that uses it. It is imported only by programs that need it."""
