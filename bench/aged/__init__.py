"""Measures a cluster with a long history against one with a tenth of it: `make bench-aged`.

`sizes` says how large the history is, `history` writes it through `writer`, and `state` caches and verifies it.
`cluster` runs the brokers, each inside `pause_probe`. `run` takes a cluster through the `phases`, under `meter`.
`native_reads`, `kafka_reads` and `http_reads` have a case for each read-only operation, on what `subjects` finds.
`dashboard` and `churn` are the two longer phases. `report` compares the results with the targets.
"""
