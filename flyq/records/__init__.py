"""Record batches: header, columnar body, builder, compression and validation.

In names, "plain" means uncompressed. A "CRC-verified" batch has passed `header.check_batch`: bounds, magic and CRC.
A "hole" is a batch without records that stands for offsets whose records were removed, as by compaction.

Start with `header.py` and `formats/body.py`. `builder.py` encodes records. `formats/walker.py` reads them, for
validation, decoding, conversion and compaction.
"""
