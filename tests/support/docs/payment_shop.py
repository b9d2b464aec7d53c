"""The ``shop.py`` that the payment guide imports. Environment variables name its database and its provider."""

import json
import os
import signal

import httpx
from sqlalchemy import create_engine
from sqlalchemy.orm import sessionmaker

from pillarbox import Pillarbox


class Network(httpx.HTTPTransport):
    """Applies the first of its ``faults`` to each request. The last one stays."""

    faults = ("",)

    def handle_request(self, request: httpx.Request) -> httpx.Response:
        fault, self.faults = self.faults[0], self.faults[1:] or self.faults
        if fault == "down":
            raise httpx.ConnectError("connection refused")
        if fault == "busy":
            return httpx.Response(429)
        body = json.loads(request.content)
        charge = int(body["receipt"]) if "receipt" in body else None
        body |= {"reference": str(body.get("order_id")), "charge": charge, "refuse": fault == "decline"}
        key = {"Idempotency-Key": request.headers["Idempotency-Key"]}
        response = super().handle_request(httpx.Request("POST", request.url, json=body, headers=key))
        response.read()
        if fault == "kill":
            os.kill(os.getpid(), signal.SIGKILL)
        if fault == "timeout":
            raise httpx.ReadTimeout("no response")
        return response


engine = create_engine(os.environ["SHOP_DATABASE"])
SessionLocal = sessionmaker(engine)
box = Pillarbox(SessionLocal, broker="database")
network = Network(verify=False)
provider = httpx.Client(base_url=os.environ["SHOP_PROVIDER"], transport=network)
