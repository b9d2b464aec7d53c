import os

SECRET_KEY = "an example"
ALLOWED_HOSTS = ["127.0.0.1", "localhost"]
ROOT_URLCONF = "shop.views"
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
DATABASES = {
    "default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "shop.db", "OPTIONS": {"transaction_mode": "IMMEDIATE"}}
}

INSTALLED_APPS = ["shop", "pillarbox.frameworks.django"]
PILLARBOX = {"BROKER": os.environ.get("BROKER", "database")}
