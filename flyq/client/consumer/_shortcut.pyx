"""An asynchronous iterator that takes records from a cursor without resuming its generator."""

cimport cython
from cpython.object cimport PyObject
from cpython.ref cimport Py_INCREF, Py_XDECREF

from flyq.client.consumer.cursor cimport Cursor

cdef extern from *:
    """
    /* Unlike a `raise` in Cython, this builds no traceback. The result must not be a tuple or an exception. */
    static PyObject *next_by_send(PyObject *self) {
        PyObject *result;
        if (PyIter_Send(self, Py_None, &result) != PYGEN_RETURN)
            return result;
        PyErr_SetObject(PyExc_StopIteration, result);
        Py_DECREF(result);
        return NULL;
    }
    static void set_send_slot(PyObject *type, void *send) {
        ((PyTypeObject *)type)->tp_as_async->am_send = (sendfunc)send;
        ((PyTypeObject *)type)->tp_iternext = next_by_send;
    }
    """
    void set_send_slot(object type, void* send)
    int PyIter_Send(object iterator, object value, PyObject** result) except -1
    enum: PYGEN_RETURN


@cython.final
cdef class Shortcut:
    """See `shortcut.with_shortcut`."""

    cdef object generator, __weakref__
    cdef list current

    def __cinit__(self, generator, list current not None):
        self.generator, self.current = generator, current

    def __aiter__(self):
        return self

    def __anext__(self):
        if not self.current:
            return self.generator.__anext__()
        cdef Step step = Step.__new__(Step)
        step.source = self
        return step

    def __getattr__(self, name):
        return getattr(self.generator, name)

    # `collections.abc.AsyncGenerator` looks for these three in the class.

    def asend(self, value):
        return self.generator.asend(value)

    def athrow(self, *error):
        return self.generator.athrow(*error)

    def aclose(self):
        return self.generator.aclose()


@cython.final
@cython.internal
@cython.freelist(4)
cdef class Step:
    """The coroutine of one `__anext__`. It takes its record only when it runs, so cancelling it skips none."""

    cdef Shortcut source  # None once the step has started
    cdef object delegate  # the generator's own step, if the cursor had no record

    cdef object generator_step(self):
        if self.source is not None:
            self.delegate, self.source = self.source.generator.__anext__(), None
        elif self.delegate is None:
            raise RuntimeError("cannot reuse already awaited __anext__()/asend()")
        return self.delegate

    def __await__(self):
        return self

    def __iter__(self):
        return self

    def __next__(self):
        return self.send(None)

    def send(self, value):
        cdef PyObject* reference
        cdef int status = send_step(self, value, &reference)
        result = <object>reference
        Py_XDECREF(reference)
        if status == PYGEN_RETURN:
            raise StopIteration(result)
        return result

    def throw(self, *error):
        return self.generator_step().throw(*error)

    def close(self):
        if self.source is not None or self.delegate is not None:
            self.generator_step().close()


cdef int send_step(Step step, value, PyObject** result) except -1:
    """The `am_send` slot, which returns a result without a `StopIteration`. Cython has no syntax for it."""
    cdef Cursor cursor
    result[0] = NULL
    if step.source is not None and step.source.current:
        cursor = <Cursor?>step.source.current[0]
        record = cursor.take()
        if record is not None:
            step.source = None
            Py_INCREF(record)
            result[0] = <PyObject*>record
            return PYGEN_RETURN
    return PyIter_Send(step.generator_step(), value, result)


set_send_slot(Step, <void*>send_step)
