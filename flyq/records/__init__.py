"""Record batches: header, columnar body, builder, compression and validation."""
