"""The compiled fast path of `CompactionFilter.feed_run`, for small batches that are kept or removed as a whole."""

cdef enum:
    MAX_FILTERED_RECORDS = 8  # a larger batch usually loses only some records, and would be looked up twice

# What filtering adds to the `CompactionFilter` attributes of the same names.
cdef struct Totals:
    int64_t records_before, records_after, tombstone_horizon, last_tombstone

# Consecutive removed batches. `original` is their only batch if that was a hole already, and otherwise NULL.
cdef struct Hole:
    int64_t first, next_offset
    const uint8_t* original


cdef int count_kept(
    const Table* table, const uint8_t* batch, const Header* h, int64_t expired, Totals* totals
) noexcept nogil:
    """Return how many of a batch's records are kept, or -1 if Python must decide."""
    cdef Key[GROUP_KEYS] keys
    cdef int kept = h.count, count, i
    cdef int64_t offset
    if h.attributes & HOLE:
        return 0 if h.size == HEADER_SIZE and not h.max_timestamp else -1
    if h.count > MAX_FILTERED_RECORDS:
        return -1
    cdef Walk walk = walk_batch(batch, h)
    count = next_keys(table, &walk, keys)
    if walk.failed:
        return -1
    for i in range(count):
        offset = h.offset + keys[i].offset
        if is_superseded(table, &keys[i], h.offset - table.origin):
            kept -= 1
        elif keys[i].tombstone and offset < expired:
            kept -= 1
            totals.tombstone_horizon = offset + 1
        elif keys[i].tombstone:
            totals.last_tombstone = offset
    totals.records_before += h.count
    totals.records_after += kept
    return kept if kept in (0, h.count) else -1


cdef bytes encode_hole(Hole hole, int32_t epoch):
    """Return the original hole, or else what `builder.hole_batch` returns."""
    cdef uint8_t[HEADER_SIZE] batch
    if hole.original:
        return hole.original[:HEADER_SIZE]
    memset(batch, 0, HEADER_SIZE)
    put_be32(batch, <uint32_t>(hole.first >> 32))
    put_be32(batch + 4, <uint32_t>hole.first)
    put_be32(batch + 8, HEADER_SIZE - 12)
    put_be32(batch + 12, epoch)
    batch[16], batch[21] = MAGIC_NATIVE, HOLE >> 8
    put_be32(batch + 23, <uint32_t>(hole.next_offset - hole.first - 1))
    memset(batch + PRODUCER_AT, 0xFF, 14)  # the producer's id, epoch and sequence are -1
    put_be32(batch + 17, <uint32_t>checksum(batch, HEADER_SIZE))
    return batch[:HEADER_SIZE]


cdef object filter_batches(const Table* table, Span run, int64_t limit, int64_t expired, protected, evicted):
    cdef const uint8_t* at = run.at
    cdef Header h
    cdef Totals totals = Totals(0, 0, 0, -1), with_batch
    cdef set not_evicted = set()  # a cache, because `evicted` is slow
    cdef list parts = [], middle = []
    cdef bint unchanged = True
    cdef int kept
    if not read_plain_header(at, run.end, limit, &h):
        return None
    cdef int32_t epoch = h.epoch
    cdef Hole hole = Hole(h.offset, h.offset, NULL)
    while read_plain_header(at, run.end, limit, &h) and h.epoch == epoch and h.offset == hole.next_offset:
        with_batch = totals
        kept = count_kept(table, at, &h, expired, &with_batch)
        if kept < 0:
            break
        if kept:
            if hole.first < h.offset and middle:
                middle.append(encode_hole(hole, epoch))
                unchanged = unchanged and hole.original != NULL
            elif hole.first < h.offset:
                parts.append((encode_hole(hole, epoch), hole.original != NULL))
            middle.append(at[:h.size])
            hole.first = h.offset + h.delta + 1
        elif h.attributes & HOLE:
            hole.original = at if hole.first == h.offset else NULL
        else:
            producer = <object>be64(at + PRODUCER_AT)
            if h.offset in protected or (producer not in not_evicted and producer in evicted):
                break
            not_evicted.add(producer)
            hole.original = NULL
        hole.next_offset = h.offset + h.delta + 1
        totals = with_batch
        at += h.size
    if middle:
        parts.append((b"".join(middle), unchanged))
    if hole.first < hole.next_offset:
        parts.append((encode_hole(hole, epoch), hole.original != NULL))
    if not parts:
        return None
    return (
        at - run.at, parts, totals.records_before, totals.records_after, totals.tombstone_horizon, totals.last_tombstone
    )
