"""The progress of pauses (O12), and the decisions in the reset of a running group (O13)."""
