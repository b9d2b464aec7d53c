"""The webhook guide works as written, with FastAPI and with Django."""

import sys
from pathlib import Path

from pillarbox_lab.ports import free_port
from tests.support.docs.quickstart import Reader
from tests.support.paths import ROOT
from tests.support.servers.webhook_server import SECRET

DJANGO_CLIENT = """
import datetime, os
import django, django.conf, standardwebhooks

database = {"ENGINE": "django.db.backends.sqlite3", "NAME": "partner.db"}
django.conf.settings.configure(INSTALLED_APPS=["pillarbox.frameworks.django"], DATABASES={"default": database})
django.setup()
from django.test import RequestFactory
import views

now, body = datetime.datetime.now(datetime.UTC), '{"data": 8}'
signature = standardwebhooks.Webhook(os.environ["WEBHOOK_SECRET"]).sign("msg_1", now, body)
headers = {"webhook-id": "msg_1", "webhook-timestamp": str(int(now.timestamp())), "webhook-signature": signature}
requests = [RequestFactory().post("/", text, "application/json", headers=headers) for text in ("{}", body, body)]
print([views.hooks(request).status_code for request in requests])
"""


def test_the_webhook_of_the_guide_is_received_once(tmp_path: Path) -> None:
    page, port = (ROOT / "docs" / "guides" / "webhooks.md").read_text(encoding="utf-8"), str(free_port())
    page = page.replace("whsec_$(openssl rand -base64 32)", SECRET).replace(":8000", f":{port}").replace(" &\n", "\n")
    (tmp_path / "client.py").write_text(DJANGO_CLIENT)
    with Reader(tmp_path, Path(sys.executable).parent) as reader:
        reader.environment["UVICORN_PORT"] = port
        reader.follow(page)
        reader.stop()
        reader.run("python client.py", ["received 8", "[401, 204, 204]"])
