"""Projects with their own `manage.py` or worker command, which 0.5.0 ran correctly."""

import pytest

from tests.support.applications.django_site import MANAGE, Site
from tests.support.programs import newest_python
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
WITH_HOOK = """
import builtins
from flyq.tasks.django.management.commands import flyq_worker

class Command(flyq_worker.Command):
    def add_arguments(self, parser):
        super().add_arguments(parser)
        parser.add_argument("--tenant")

    def handle(self, *args, tenant, **options):
        super().handle(*args, **options)

    def set_up_child(self, tenant, **options):
        builtins.SET_UP = tenant.upper()
"""
CALL = """
import django
os.environ["DJANGO_SETTINGS_MODULE"] = "shop.settings"
django.setup()
django.core.management.call_command("work", concurrency=1, {})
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
    assert site.log.count("work.Command overrides handle()") == 1


@pytest.mark.extended_except(first=1)
@pytest.mark.parametrize("is_called", [False, True])
def test_the_options_of_a_subclass_reach_each_child(site, is_called):
    site.write("shop/management/commands/work.py", WITH_HOOK)
    if is_called:
        site.write("manage.py", MANAGE.format(CALL.format("tenant='ada', stdout=sys.stdout")))
    site.enqueue("describe")
    with site.manage("work", "--concurrency=1", "--max-jobs=1", "--tenant=ada"):
        site.wait_for("ran in", 2)
    assert site.log.count("ran in shop.settings ADA") == 2
    assert "overrides" not in site.log


@pytest.mark.extended_except(first=1)
@pytest.mark.parametrize(
    ("tenant", "cause"), [("1", "set_up_child failed: AttributeError"), ("sys.stdin", "'tenant' cannot be passed")]
)
def test_no_task_runs_unless_its_child_is_set_up(site, tenant, cause):
    site.write("shop/management/commands/work.py", WITH_HOOK)
    site.write("manage.py", MANAGE.format(CALL.format(f"tenant={tenant}")))
    with site.manage() as worker:
        assert worker.wait(HANG_SECONDS) != 0
    assert cause in site.log and "ran in" not in site.log


def test_a_child_with_other_settings_refuses_to_run(site):
    site.write(
        "manage.py", MANAGE.format("os.environ['DJANGO_SETTINGS_MODULE'] = os.environ.pop('ONCE', 'shop.settings')")
    )
    with site.manage("flyq_worker", ONCE="shop.production") as worker:
        assert worker.wait(HANG_SECONDS) != 0
    assert "loaded the settings shop.settings, but the worker was started with shop.production" in site.log
    assert "ran in" not in site.log
