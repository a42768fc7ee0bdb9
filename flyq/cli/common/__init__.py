"""Options, input and output shared by commands."""
