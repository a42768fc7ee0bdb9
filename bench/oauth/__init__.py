"""Compare the rate of a producer that logs in with OAuth with that of one that uses SCRAM."""
