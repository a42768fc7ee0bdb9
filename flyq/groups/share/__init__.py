"""The state machines of share groups on a partition's leader (Q1-Q17)."""
