import os

SECRET_KEY = "test"
INSTALLED_APPS = ["flyq.tasks.django", "flyq.outbox.django", "shop"]
DATABASES = {
    "default": {
        "ENGINE": "django.db.backends.postgresql",
        "HOST": "127.0.0.1",
        "USER": "test",
        "NAME": "postgres",
        "CONN_MAX_AGE": 600,
    }
}
FLYQ_CONNECTION = {"BOOTSTRAP_SERVERS": f"127.0.0.1:{os.environ['BROKER_PORT']}"}


def backend(**options):
    return {"BACKEND": "flyq.tasks.django.Backend", "QUEUES": ["default", "idle"], "OPTIONS": {"TIMEOUT": 60} | options}


TASKS = {
    "default": backend(RESULTS=True, SCHEDULES={"sum": {"TASK": "shop.tasks.add", "ARGS": [2, 3], "EVERY": 1}}),
    "outbox": backend(RESULTS=True, OUTBOX="default"),
    "impatient": backend(RESULTS=True, TIMEOUT=0.5),
    "plain": backend(),
    "dummy": {"BACKEND": "django.tasks.backends.dummy.DummyBackend"},
}
