"""Uses PostgreSQL if PGDATABASE is set, and SQLite otherwise."""

import os
from pathlib import Path

SECRET_KEY = os.environ.get("SECRET_KEY", "for development only")
ALLOWED_HOSTS = ["localhost", "127.0.0.1"]
INSTALLED_APPS = ["flyq.outbox.django", "shop"]
ROOT_URLCONF = "shop.views"
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
FLYQ_CONNECTION = {"BOOTSTRAP_SERVERS": "localhost:7171"}

DATABASES: dict[str, dict[str, object]]
if "PGDATABASE" in os.environ:
    DATABASES = {"default": {"ENGINE": "django.db.backends.postgresql", "NAME": os.environ["PGDATABASE"]}}
else:
    DATABASES = {
        "default": {
            "ENGINE": "django.db.backends.sqlite3",
            "NAME": Path(__file__).parents[1] / "db.sqlite3",
            "OPTIONS": {"transaction_mode": "IMMEDIATE"},  # because the relay and the worker write too
        }
    }
