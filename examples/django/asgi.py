import os

from django.core.asgi import get_asgi_application

from pillarbox.frameworks.django import with_lifespan

os.environ.setdefault("DJANGO_SETTINGS_MODULE", "settings")
application = with_lifespan(get_asgi_application())
