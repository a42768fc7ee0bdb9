"""Projects with their own `manage.py` or worker command, which 0.5.0 ran correctly."""

import pytest

from tests.support import newest_python
from tests.support.django_site import MANAGE, Site
from tests.support.timeouts import HANG_SECONDS

pytestmark = pytest.mark.privileged

TASKS = """
import builtins
from django.conf import settings
from django.tasks import task

@task
def describe():
    print("ran in", settings.SETTINGS_MODULE, getattr(builtins, "SET_UP", "without manage.py"))
"""
OWN_OPTION = """
import builtins; builtins.SET_UP = "with manage.py"
name = sys.argv.pop(1).removeprefix("--env=") if sys.argv[1].startswith("--env=") else "settings"
os.environ["DJANGO_SETTINGS_MODULE"] = f"shop.{name}"
"""
COMMAND = """
from flyq.tasks.django.management.commands import flyq_worker

class Command(flyq_worker.Command):
    def run_from_argv(self, argv):
        print("own work in run_from_argv")
        super().run_from_argv(argv)

    def handle(self, *args, **options):
        print("own work in handle")
        super().handle(*args, **options)
"""


@pytest.fixture
def site(build_once, tmp_path, flyq_broker):
    site = Site(newest_python.interpreter(build_once), tmp_path, flyq_broker)
    site.write("shop/tasks.py", TASKS)
    site.write("shop/production.py", "from shop.settings import *")
    site.enqueue("describe")
    return site


def test_an_option_of_manage_py_and_the_work_of_a_subclass(site):
    site.write("manage.py", MANAGE.format(OWN_OPTION))
    site.write("shop/management/commands/work.py", COMMAND)
    with site.manage("--env=production", "work", "--concurrency=1"):
        site.wait_for("ran in")
    assert "ran in shop.production with manage.py" in site.log
    assert site.log.count("own work in run_from_argv") == site.log.count("own work in handle") == 1


def test_a_child_with_other_settings_refuses_to_run(site):
    site.write(
        "manage.py", MANAGE.format("os.environ['DJANGO_SETTINGS_MODULE'] = os.environ.pop('ONCE', 'shop.settings')")
    )
    with site.manage("flyq_worker", ONCE="shop.production") as worker:
        assert worker.wait(HANG_SECONDS) != 0
    assert "loaded the settings shop.settings, but the worker was started with shop.production" in site.log
    assert "ran in" not in site.log
