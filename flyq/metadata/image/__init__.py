"""The immutable metadata image and the records that change it."""
