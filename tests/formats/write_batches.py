"""Write the golden files of the record batch format: `python tests/formats/write_batches.py`.

Run once per format. Existing files are never overwritten, because data written by older releases must stay readable.
Each `batch_*.bin` holds one batch, and `batches.json` describes their contents.
"""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

from flyq.records.builder import encode_batch, hole_batch
from flyq.records.formats.compression import codec_number

HERE = Path(__file__).parent
BASE = 1_700_000_000_123

KEYS = [b"key-1", None, b"", b"key-4"]
VALUES = [b"first value", b"", None, bytes(range(256))]
TIMESTAMPS = [BASE, BASE + 5, BASE - 7, BASE + 1_000_000]
HEADERS = [(("trace", b"\x00\xff"), ("trace", b"again")), None, (("empty", b""), ("null", None), ("näme", b"v")), None]


def batches() -> dict[str, bytearray]:
    """Name to bytes of every golden batch."""
    made = {
        f"all_columns_{codec}": encode_batch(
            TIMESTAMPS, KEYS, VALUES, HEADERS, codec=codec_number(codec), base_offset=1000, leader_epoch=3
        )
        for codec in ("none", "gzip", "zstd", "lz4", "snappy")
    }
    made["values_only"] = encode_batch([BASE] * 3, None, [b"a", b"b", b"c"])
    made["single_record"] = encode_batch([0], [b"k"], [b"v"], producer=(42, 7, 99))
    made["tombstones"] = encode_batch([BASE] * 2, [b"gone", b"also gone"], [None, None], base_offset=7)
    made["headers_only"] = encode_batch([BASE], None, [None], [(("h", b"v"),)])
    made["compacted"] = encode_batch(
        [BASE, BASE + 9], [b"kept", b"last"], [b"1", b"2"], base_offset=500, leader_epoch=2,
        offset_deltas=[3, 17], last_offset_delta=20,
    )  # fmt: skip
    made["hole"] = hole_batch(2**40, 2**40 + 99, 5, BASE)
    made["large_numbers"] = encode_batch(
        [2**62, 0],
        None,
        [b"x", b"y"],
        base_offset=2**62,
        leader_epoch=2**31 - 1,
        producer=(2**62, 2**15 - 1, 2**31 - 1),
    )
    return made


def text(data: bytes | None) -> str | None:
    """Bytes as hexadecimal text."""
    return None if data is None else data.hex()


def meaning(batch: bytearray) -> dict[str, Any]:
    """Header fields and records of a batch, as JSON values."""
    from flyq.records.header import parse_header
    from flyq.records.reader import decode_records

    header = parse_header(batch)
    records = [
        {
            "offset": record.offset,
            "timestamp": record.timestamp,
            "key": text(record.key),
            "value": text(record.value),
            "headers": [[name, text(value)] for name, value in record.headers],
        }
        for record in decode_records(batch, header)
    ]
    return {"header": header._asdict(), "records": records}


def main() -> None:
    """Write what is not there yet."""
    index_path = HERE / "batches.json"
    index: dict[str, Any] = json.loads(index_path.read_text()) if index_path.exists() else {}
    for name, batch in batches().items():
        path = HERE / f"batch_{name}.bin"
        if path.exists():
            continue
        path.write_bytes(batch)
        index[name] = meaning(batch)
    index_path.write_text(json.dumps(index, indent=1, ensure_ascii=True) + "\n")


if __name__ == "__main__":
    main()
