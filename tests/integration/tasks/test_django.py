"""Django 6 needs a newer Python than FlyQ does, so these tests run programs on the newest, with FlyQ's wheel."""

import re
import shlex
import shutil
import subprocess
from contextlib import ExitStack
from pathlib import Path

import pytest

from flyq.host.ports import free_ports
from tests.support import newest_python
from tests.support.commands import ROOT, environment, read_line
from tests.support.postgres import Postgres

GUIDE = (ROOT / "docs/guides/django-tasks.md").read_text()


def test_the_guide_is_short():
    assert len(GUIDE.split()) <= 600


@pytest.mark.privileged
def test_the_guide_in_a_new_project(build_once, tmp_path):
    def start(line):
        program, *arguments = shlex.split(line)
        process = subprocess.Popen([programs / program, *arguments], cwd=tmp_path, env=env, stdout=subprocess.PIPE)
        stack.callback(stack.enter_context(process).terminate)
        return process

    def configure(block):
        with open(tmp_path / "mysite/settings.py", "a") as file:
            file.write(block)

    programs, [port] = newest_python.interpreter(build_once).parent, free_ports(1)
    env = environment(PYTHONPATH="", PYTHONDONTWRITEBYTECODE="")
    create, settings, tasks, work, enqueue, work_with_retries, options = re.findall(r"```\w+\n(.*?)```", GUIDE, re.S)
    with ExitStack() as stack:
        assert read_line(start(f"flyq dev --port {port}").stdout)
        assert start(create).wait() == 0
        configure(settings.replace("7171", str(port)))
        (tmp_path / "mysite/tasks.py").write_text(tasks)
        worker = start(work)
        assert start(enqueue).wait() == 0
        assert read_line(worker.stdout) == b"Hello, Ada\n"
        worker.terminate()
        assert worker.wait() == 0

        configure(options.replace("300", "1").replace("Ada", "Grace"))
        assert read_line(start(f"{work_with_retries} --concurrency 1").stdout) == b"Hello, Grace\n"


@pytest.mark.privileged
def test_the_cases_of_a_project_on_postgres(build_once, tmp_path):
    python, postgres = newest_python.interpreter(build_once), Postgres(tmp_path / "postgres")
    project = shutil.copytree(Path(__file__).with_name("project"), tmp_path / "project")
    postgres.start()
    try:
        ports = {"PGPORT": str(postgres.port), "BROKER_PORT": str(free_ports(1)[0])}
        env = environment(PYTHONPATH="", PYTHONDONTWRITEBYTECODE="", DJANGO_SETTINGS_MODULE="shop.settings", **ports)
        command = [python, "-m", "pytest", "--maxfail=5", "--tb=short", f"--basetemp={tmp_path}/cases", "cases.py"]
        assert subprocess.run(command, cwd=project, env=env).returncode == 0
    finally:
        postgres.stop()
