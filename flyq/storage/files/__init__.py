"""File helpers and value types shared by the storage packages."""
