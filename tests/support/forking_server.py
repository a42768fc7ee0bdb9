"""`python forking_server.py DESCRIPTOR MODULE...` imports the modules, and forks a Python program for each request.

Unlike a process of `multiprocessing`, the program exits as the interpreter does, and becomes the requester's child.
"""

import gc
import importlib
import io
import marshal
import os
import runpy
import socket
import sys

MAX_MESSAGE_BYTES = 1 << 20


def serve(channel, modules):
    """Return a request and its standard streams, in the process that must run it."""
    gc.disable()
    for name in modules:
        importlib.import_module(name)
    gc.freeze()  # A collection would write to, and so copy, every inherited page.
    gc.enable()
    channel.send(marshal.dumps({name.partition(".")[0] for name in sys.modules}))
    while True:
        message, descriptors, _, _ = socket.recv_fds(channel, MAX_MESSAGE_BYTES, 3)
        if not message:
            os._exit(0)
        if not os.fork():
            if not (pid := os.fork()):
                return marshal.loads(message), descriptors  # noqa: S302 (from the parent)
            channel.send(b"%d" % pid)
            os._exit(0)
        os.wait()
        for descriptor in descriptors:
            os.close(descriptor)
        channel.send(b"adopted")


def open_standard_streams(descriptors):
    for number, (name, descriptor) in enumerate(zip(("stdin", "stdout", "stderr"), descriptors, strict=True)):
        os.dup2(descriptor, number)
        os.close(descriptor)
        old = getattr(sys, name)
        buffering = 0 if number and old.write_through else -1
        file = open(number, "wb" if number else "rb", buffering, closefd=False)  # noqa: SIM115
        by_line = not old.write_through and (name == "stderr" or file.isatty())
        stream = io.TextIOWrapper(file, old.encoding, old.errors, "\n", by_line, old.write_through)
        setattr(sys, name, stream)
        setattr(sys, f"__{name}__", stream)


def run(arguments):
    """Run `-m MODULE ...`, `-c TEXT ...` or `SCRIPT ...` in a new `__main__`."""
    main = type(sys)("__main__")
    sys.modules["_forking_server"], sys.modules["__main__"] = sys.modules["__main__"], main
    match arguments:
        case ["-m", module, *rest]:
            sys.argv = ["-m", *rest]
            runpy._run_module_as_main(module)
        case ["-c", text, *rest]:
            sys.argv = ["-c", *rest]
            exec(compile(text, "<string>", "exec"), vars(main))
        case [script, *_]:
            sys.argv, main.__file__ = arguments, os.path.abspath(script)
            with open(script, "rb") as file:
                code = compile(file.read(), main.__file__, "exec")
            exec(code, vars(main))


def main():
    del sys.path[0]
    with socket.socket(fileno=int(sys.argv[1])) as channel:
        (arguments, variables, directory, path), descriptors = serve(channel, sys.argv[2:])
    open_standard_streams(descriptors)
    os.chdir(directory)
    sys.path[:1] = path  # which includes this process's PYTHONPATH
    os.environ.clear()
    os.environ.update(variables)
    sys.orig_argv = [sys.executable, *arguments]
    run(arguments)


if __name__ == "__main__":
    main()
