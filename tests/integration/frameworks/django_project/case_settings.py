"""The example project's settings, plus the admin and the overrides in the environment variable CASE (JSON)."""

import json
import os
import sys

from settings import *  # noqa: F403

_case = json.loads(os.environ["CASE"])
if _case["driver"] == "psycopg2":
    sys.modules["psycopg"] = None  # make Django fall back to psycopg2
if _case["driver"] == "pymysql":
    import pymysql

    pymysql.install_as_MySQLdb()

INSTALLED_APPS = [
    "shop",
    "pillarbox.frameworks.django",
    *(f"django.contrib.{app}" for app in ("admin", "auth", "contenttypes", "sessions", "messages")),
]
MIDDLEWARE = [
    "django.contrib.sessions.middleware.SessionMiddleware",
    "django.contrib.auth.middleware.AuthenticationMiddleware",
    "django.contrib.messages.middleware.MessageMiddleware",
]
_processors = [
    "django.template.context_processors.request",
    "django.contrib.auth.context_processors.auth",
    "django.contrib.messages.context_processors.messages",
]
TEMPLATES = [
    {
        "BACKEND": "django.template.backends.django.DjangoTemplates",
        "APP_DIRS": True,
        "OPTIONS": {"context_processors": _processors},
    }
]
MIGRATION_MODULES = dict.fromkeys(("admin", "auth", "contenttypes", "sessions"))
STATIC_URL = "/static/"
USE_TZ = True
TASKS = {
    "default": {"BACKEND": "pillarbox.frameworks.django.TaskBackend", "QUEUES": ["default", "emails"]},
    "explicit": {"BACKEND": "pillarbox.frameworks.django.TaskBackend", "OPTIONS": {"DATABASE": "default"}},
}
globals().update(_case["settings"])
