"""The settings for Django's ``migrate``."""

import os

import pymysql
from sqlalchemy import make_url

pymysql.install_as_MySQLdb()
url = make_url(os.environ["DATABASE_URL"])

DATABASES = {
    "default": {
        "ENGINE": f"django.db.backends.{url.get_backend_name().replace('sqlite', 'sqlite3')}",
        "NAME": url.database,
        "USER": url.username,
        "PASSWORD": url.password,
        "HOST": url.host,
        "PORT": url.port,
    }
}
INSTALLED_APPS = ["pillarbox.frameworks.django"]
PILLARBOX = {"BROKER": "database"}
SECRET_KEY = "not secret"
