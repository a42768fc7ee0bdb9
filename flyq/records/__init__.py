"""Record batches: header, columnar body, builder, compression and validation.

A "plain" body is an uncompressed one. A "checked" batch is one whose bounds, magic and CRC have been verified.
"""
