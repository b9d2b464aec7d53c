"""Create a database for each service and a RabbitMQ virtual host, on the servers started by ``make services``."""

import os
import urllib.error
import urllib.request
from base64 import b64encode

from sqlalchemy import make_url

from examples.harness.databases import fresh_database
from services import control

NAME = "pillarbox_example"


def make_environment() -> None:
    """Set the URLs that `settings` reads, unless they are already set. Data from earlier runs is dropped."""
    if {"ORDERS_DATABASE", "STOCK_DATABASE", "ORDERS_BROKER"} <= os.environ.keys():
        return

    servers = control.urls()
    if "ORDERS_DATABASE" not in os.environ:
        os.environ["ORDERS_DATABASE"] = fresh_database(servers["PILLARBOX_TEST_MYSQL"], f"{NAME}_orders")
    if "STOCK_DATABASE" not in os.environ:
        os.environ["STOCK_DATABASE"] = fresh_database(servers["PILLARBOX_TEST_POSTGRES"], f"{NAME}_stock")
    if "ORDERS_BROKER" not in os.environ:
        broker = servers["PILLARBOX_TEST_RABBITMQ"]
        management = servers["PILLARBOX_TEST_RABBITMQ_MANAGEMENT"]
        fresh_virtual_host(management)
        api_address = management.rpartition("@")[2]
        os.environ["ORDERS_BROKER"] = f"{broker.removesuffix('%2F')}{NAME}?management=http://{api_address}"


def fresh_virtual_host(management: str) -> None:
    """Recreate the example's virtual host through RabbitMQ's management API."""
    url = make_url(management)
    login = b64encode(f"{url.username}:{url.password}".encode()).decode()

    for method in ("DELETE", "PUT"):
        path = f"http://{url.host}:{url.port}/api/vhosts/{NAME}"
        request = urllib.request.Request(path, method=method, headers={"Authorization": f"Basic {login}"})
        try:
            urllib.request.urlopen(request, timeout=30).close()
        except urllib.error.HTTPError as error:
            did_not_exist = method == "DELETE" and error.code == 404
            if not did_not_exist:
                raise
