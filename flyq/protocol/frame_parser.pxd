from flyq.host cimport raw

cdef raw.i64 _FRAME_SIZE, _CRC_AT, _MAGIC, _VERSION

cdef _header_at(raw.Bytes data, raw.i64 at, raw.i64 max_metadata, raw.i64 max_payload)
cdef _check_crc(raw.Bytes data, raw.i64 at, metadata)
cdef raw.i64 _u16_at(raw.Bytes data, raw.i64 at) noexcept
