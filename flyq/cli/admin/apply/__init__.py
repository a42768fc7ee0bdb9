"""`flyq admin apply` and `flyq admin export`: the options and output for `flyq.apply`."""
