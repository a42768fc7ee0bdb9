"""Authentication by password, token or certificate."""
