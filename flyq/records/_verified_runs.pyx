# cython: boundscheck=False, wraparound=False, auto_pickle=False
"""The loops of `verified_runs.py`. Given other bytes, they stop at the first invalid header."""

from libc.stdint cimport int16_t
from libc.string cimport memset

from flyq.records.header import BatchHeader

include "_batches.pxi"

cdef extern from "Python.h":
    void PyObject_GC_UnTrack(void*)

cdef enum:
    PRODUCER_AT = 43
    PRODUCER_SIZE = 14  # the id, epoch and base sequence

cdef object header_type = BatchHeader, new_tuple = tuple.__new__


def list_headers(run, uint32_t position):
    cdef Span span
    cdef Header h
    cdef list batches = []
    view = pin(run, &span)
    cdef const uint8_t* at = span.at
    while read_header(at, span.end, &h):
        header = new_tuple(header_type, (
            h.offset, h.size - 12, h.epoch, h.magic, h.crc, <int16_t>h.attributes, h.delta, h.timestamp,
            h.max_timestamp, be64(at + PRODUCER_AT), <int16_t>(at[51] << 8 | at[52]), <int32_t>be32(at + 53), h.count,
        ))
        PyObject_GC_UnTrack(<void*>header)  # it holds only numbers
        batches.append((<int64_t>position + (at - span.at), header))
        at += h.size
    return batches


def clear_producers(run):
    cdef Span span
    cdef Header h
    view = pin(run, &span)
    cdef uint8_t* at = <uint8_t*>span.at
    while read_header(at, span.end, &h):
        if be64(at + PRODUCER_AT) != -1:
            if PyMemoryView_GET_BUFFER(view).readonly:
                raise TypeError("expected a writable buffer")
            memset(at + PRODUCER_AT, 0xFF, PRODUCER_SIZE)
            put_be32(at + CRC_FROM - 4, <uint32_t>checksum(at, h.size))
        at += h.size
