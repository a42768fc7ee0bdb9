"""Check the FlyQ that is installed for this Python: `python tools/check_install.py [--pure | --core]`.

The README's first Python example must run against `flyq dev`, and the package must have the files of `flyq template`.
Without `--pure`, the accelerator must load, and with `--core` the compiled core too.
"""

from __future__ import annotations

import argparse
import importlib
import re
import subprocess
import sys
import tempfile
import threading
from pathlib import Path

import flyq
from flyq.cli.template import TEMPLATES, read_template
from flyq.host import accelerator, compiled_modules

ROOT = Path(__file__).resolve().parents[1]
README_ADDRESS = "localhost:7171"
TIMEOUT_SECONDS = 120


def require_compiled(name: str) -> None:
    if not importlib.import_module(name).__file__.endswith(".so"):
        sys.exit(f"{name} is not compiled")


def check_accelerator() -> None:
    if not accelerator.ENABLED:
        sys.exit(f"the accelerator is missing: {accelerator.UNAVAILABLE}")
    declared = [path for path in ROOT.glob("flyq/**/*.pxd") if path.with_suffix(".py").exists() and path.stem != "raw"]
    for source in sorted([*declared, *ROOT.glob("flyq/**/*.pyx")]):
        require_compiled(".".join(source.relative_to(ROOT).with_suffix("").parts))


def check_core() -> None:
    for name in compiled_modules.MODULES:
        require_compiled(name)


def check_templates() -> None:
    for name, template in TEMPLATES.items():
        if read_template(name).encode() != (ROOT / "deploy" / template.path).read_bytes():
            sys.exit(f"the template {name} differs from deploy/{template.path}")


def run_example(directory: str) -> None:
    example = re.findall(r"```python\n(.*?)```", (ROOT / "README.md").read_text("utf-8"), re.DOTALL)[0]
    if README_ADDRESS not in example:
        sys.exit(f"the README's first Python example does not connect to {README_ADDRESS}")
    programs = Path(sys.executable).parent
    options = {"cwd": directory, "env": {"PATH": str(programs), "HOME": directory, "TMPDIR": directory}, "text": True}
    with subprocess.Popen([programs / "flyq", "dev", "--port=0"], stdout=subprocess.PIPE, **options) as broker:
        (watchdog := threading.Timer(TIMEOUT_SECONDS, broker.kill)).start()
        try:
            if not (line := broker.stdout.readline()):
                sys.exit("flyq dev did not start")
            code = example.replace(README_ADDRESS, line.split()[-1])
            subprocess.run([sys.executable, "-c", code], check=True, timeout=TIMEOUT_SECONDS, **options)
        finally:
            broker.terminate()
            broker.wait()
            watchdog.cancel()
    if broker.returncode:
        sys.exit(f"flyq dev ended with code {broker.returncode}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--pure", action="store_true")
    parser.add_argument("--core", action="store_true")
    options = parser.parse_args()
    if Path(flyq.__file__).resolve().parent == ROOT / "flyq":
        sys.exit("this Python imports FlyQ from the source tree; install a wheel instead")
    if not options.pure:
        check_accelerator()
    if options.core:
        check_core()
    check_templates()
    with tempfile.TemporaryDirectory(prefix="flyq-check-") as directory:
        run_example(directory)


if __name__ == "__main__":
    main()
