"""The ``shop.py`` that the payment guide imports. Environment variables name its database and its provider."""

import json
import os
import signal

import httpx
from sqlalchemy import String, create_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column, sessionmaker

from pillarbox import Pillarbox


class Base(DeclarativeBase):
    pass


class Order(Base):
    __tablename__ = "orders"

    id: Mapped[int] = mapped_column(primary_key=True, autoincrement=False)
    total: Mapped[int] = mapped_column(default=17)
    status: Mapped[str] = mapped_column(String(20), default="unpaid")


class Payment(Base):
    __tablename__ = "payments"

    id: Mapped[str] = mapped_column(String(50), primary_key=True)
    order_id: Mapped[int]
    receipt: Mapped[int | None]
    status: Mapped[str] = mapped_column(String(20))


class Network(httpx.HTTPTransport):
    """Applies the first of its ``faults`` to each request. The last one stays."""

    faults = ("",)

    def handle_request(self, request: httpx.Request) -> httpx.Response:
        fault, self.faults = self.faults[0], self.faults[1:] or self.faults
        if fault == "down":
            raise httpx.ConnectError("connection refused")
        body = json.loads(request.content)
        body |= {"reference": str(body.get("order_id")), "charge": body.get("receipt"), "refuse": fault == "decline"}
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
