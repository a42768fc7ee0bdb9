"""Importable only if every compiled module was built for this interpreter; see `accelerator.py`.

It also has the buffer allocator of `os_filesystem.py`.
"""

from cpython.bytearray cimport PyByteArray_FromStringAndSize


def uninitialized(Py_ssize_t size):
    """Like `bytearray(size)`, but without clearing the memory. The caller must overwrite or remove every byte."""
    return PyByteArray_FromStringAndSize(NULL, size)
