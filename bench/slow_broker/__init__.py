"""Write latency while one of three brokers is slow."""
