# Direct access to the `__slots__` of Python classes. Modules include this file, so that its methods are inlined.

cimport cython
from cpython.object cimport Py_TYPE, PyObject
from cpython.ref cimport Py_INCREF, Py_XDECREF
from libc.stdint cimport int64_t

from types import MemberDescriptorType

cdef extern from *:
    """
    #include <structmember.h>
    #define MEMBER_OFFSET(descriptor) (((PyMemberDescrObject *)(descriptor))->d_member->offset)
    """
    Py_ssize_t MEMBER_OFFSET(object descriptor)


@cython.final
cdef class Slot:
    """An attribute in `__slots__`. Each record needs about twenty accesses, so `getattr` would be too slow."""

    cdef object owner
    cdef str name
    cdef Py_ssize_t offset

    def __cinit__(self, owner, str name not None):
        descriptor = getattr(owner, name)
        if type(descriptor) is not MemberDescriptorType or name not in descriptor.__objclass__.__slots__:
            raise TypeError(f"{owner.__name__}.{name} is not a slot")
        self.owner, self.name, self.offset = owner, name, MEMBER_OFFSET(descriptor)

    cdef inline PyObject** address(self, instance) noexcept:
        return <PyObject**>(<char*><PyObject*>instance + self.offset)

    cdef inline bint is_in(self, instance) noexcept:
        return type(instance) is self.owner or <void*>Py_TYPE(instance).tp_base == <void*>self.owner

    cdef inline object get(self, instance):
        if self.is_in(instance) and self.address(instance)[0] != NULL:
            return <object>self.address(instance)[0]
        return getattr(instance, self.name)

    cdef inline int set(self, instance, value) except -1:
        if not self.is_in(instance):
            setattr(instance, self.name, value)
            return 0
        cdef PyObject* old = self.address(instance)[0]
        Py_INCREF(value)
        self.address(instance)[0] = <PyObject*>value
        Py_XDECREF(old)
        return 0

    cdef inline int64_t number(self, instance) except? -1:
        return self.get(instance)

    cdef inline int add(self, instance, int64_t amount) except -1:
        return self.set(instance, self.number(instance) + amount)


def slots(owner, names):
    return [Slot(owner, name) for name in names.split()]
