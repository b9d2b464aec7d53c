"""An application whose event types need every part of an AsyncAPI document."""

import enum
import os
from dataclasses import dataclass
from datetime import UTC, datetime
from decimal import Decimal
from typing import Literal

import msgspec
import pydantic
from google.protobuf.wrappers_pb2 import Int64Value

from pillarbox import Event, Exchange, Pillarbox, ProtobufCodec, Received, event_type


class Size(enum.Enum):
    SMALL = "small"


class Part(pydantic.BaseModel):
    size: Size = Size.SMALL
    parts: list["Part"] = []


@event_type("contract.placed")
@dataclass
class Placed:
    total: Decimal
    at: datetime
    position: tuple[int, str]
    part: Part
    size: Size
    discriminator: str | None = None


class Card(msgspec.Struct, tag=True):
    digits: str


class 现金(msgspec.Struct, tag=True):  # noqa: N801 - a name that AsyncAPI does not allow as a key
    counts: dict[int, int]


@event_type("contract.placed", version=2)
class PlacedV2(msgspec.Struct, rename="camel"):
    paid_with: Card | 现金


class Post(pydantic.BaseModel):
    kind: Literal["post"] = "post"


class Pickup(pydantic.BaseModel):
    kind: Literal["pickup"] = "pickup"


@event_type("contract/已发货")
class Shipped(pydantic.BaseModel):
    cost: Decimal = pydantic.Field(alias="shippingCost")
    method: Post | Pickup = pydantic.Field(discriminator="kind")


Weighed = event_type("contract/已称重", codec=ProtobufCodec())(Int64Value)


@event_type("contract.unrouted")
@dataclass
class Unrouted:
    reason: str


TOPIC = os.environ["TOPIC"]
pillarbox = Pillarbox(
    "sqlite:///shop.db",
    broker=os.environ["BROKER"],
    routes={
        "contract.placed": TOPIC,
        Shipped: TOPIC,
        Weighed: Exchange("scales", "eu"),
        "x": TOPIC,
    },
)
stock = pillarbox.consumer("stock", sources=[TOPIC])


@stock.on(PlacedV2)
@stock.on("payment.received")
def handle(event: Received) -> None: ...


if __name__ == "__main__":
    from pillarbox import sqlite_engine

    placed = Placed(Decimal("19.90"), datetime.now(UTC), (1, "a"), Part(parts=[Part()]), Size.SMALL)
    payloads = [placed, PlacedV2(现金({5: 2})), Shipped(shippingCost=Decimal("4.50"), method=Pickup())]
    pillarbox.install()
    with sqlite_engine("sqlite:///shop.db").begin() as connection:
        pillarbox.add_all(connection, [Event(payload, aggregate=("order", 7)) for payload in payloads])
