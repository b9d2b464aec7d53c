"""An application that publishes its products. `pillarbox --app tests.support.outbox.catalog:box` uses $CATALOG."""

import json
import os
from collections.abc import Callable
from typing import Any

from sqlalchemy import Column, Engine, ForeignKey, String, Table, select, text
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column, relationship, selectinload

from pillarbox import Event, Pillarbox
from pillarbox.core.rows.builder import Builder
from pillarbox.support.config import Config
from tests.support.outbox.shop import open_engine

APP = "tests.support.outbox.catalog:box"
ROUTES = dict.fromkeys(["changed", "deleted", "item.changed", "item.deleted"], "rows")
DEPENDS_ON = ["brand", "tags", "reviews"]


class Base(DeclarativeBase):
    pass


class Brand(Base):
    __tablename__ = "brands"
    id: Mapped[int] = mapped_column(primary_key=True)
    name: Mapped[str] = mapped_column(String(50), default="")


class Tag(Base):
    __tablename__ = "tags"
    id: Mapped[int] = mapped_column(primary_key=True)
    name: Mapped[str] = mapped_column(String(50), default="")


class Review(Base):
    __tablename__ = "reviews"
    id: Mapped[int] = mapped_column(primary_key=True)
    product_id: Mapped[int] = mapped_column(ForeignKey("products.id", ondelete="CASCADE"))
    stars: Mapped[int] = mapped_column(default=0)


links = Table(
    "links",
    Base.metadata,
    Column("product_id", ForeignKey("products.id", ondelete="CASCADE"), primary_key=True),
    Column("tag_id", ForeignKey("tags.id", ondelete="CASCADE"), primary_key=True),
)


class Product(Base):
    __tablename__ = "products"
    id: Mapped[int] = mapped_column(primary_key=True)
    kind: Mapped[str] = mapped_column(String(10), server_default="product")
    name: Mapped[str] = mapped_column(String(50), default="")
    views: Mapped[int] = mapped_column(server_default="0")  # No event has it.
    brand_id: Mapped[int | None] = mapped_column(ForeignKey("brands.id", ondelete="CASCADE"))
    brand: Mapped[Brand | None] = relationship(lazy="joined")
    tags: Mapped[list[Tag]] = relationship(secondary=links)
    reviews: Mapped[list[Review]] = relationship(passive_deletes="all")
    __mapper_args__ = {"polymorphic_on": "kind", "polymorphic_identity": "product"}  # noqa: RUF012


class Book(Product):
    __tablename__ = "books"
    id: Mapped[int] = mapped_column(ForeignKey("products.id", ondelete="CASCADE"), primary_key=True)
    pages: Mapped[int] = mapped_column(default=0)
    __mapper_args__ = {"polymorphic_identity": "book"}  # noqa: RUF012


def describe(product: Product) -> dict[str, Any]:
    return {
        "name": product.name,
        "brand": product.brand and product.brand.name,
        "tags": sorted(tag.name for tag in product.tags),
        "stars": sorted(review.stars for review in product.reviews),
        "pages": getattr(product, "pages", None),
    }


def to_event(product: Product, deleted: bool) -> Event:
    if not deleted and product.name == "invalid":
        raise ValueError("no such name")

    payload = {} if deleted else describe(product)
    return Event(payload, type="deleted" if deleted else "changed", aggregate=("product", product.id))


class Catalog:
    """The application on an empty database, with its tables and triggers."""

    def __init__(
        self, url: str, function: Callable = to_event, box_options: dict | None = None, **options: Any
    ) -> None:
        self.url = url
        self.engine = open_engine(url)
        self.box = Pillarbox(self.engine, broker="database", routes=ROUTES, run_relay=True, **box_options or {})
        self.box.publish(Product, function, **{"depends_on": DEPENDS_ON} | options)
        self.events_table = f"pillarbox_{(box_options or {}).get('table_prefix', '')}event"
        create_tables(self.engine)
        self.box.install()
        self.builder = create_builder(self.box, self.engine)

    def execute(self, *statements: str) -> list[Any]:
        with self.engine.begin() as connection:
            results = [connection.execute(text(statement)) for statement in statements]
            return list(results[-1]) if results[-1].returns_rows else []

    def events(self) -> list[tuple[str, str, Any]]:
        rows = self.execute(f"SELECT event_key, event_type, payload FROM {self.events_table} ORDER BY id")
        return [(key, kind, json.loads(bytes(payload))) for key, kind, payload in rows]

    def copy(self) -> dict[str, Any]:
        newest = {key: (kind, values) for key, kind, values in self.events()}
        return {key: values for key, (kind, values) in newest.items() if kind == "changed"}

    def rows(self) -> dict[str, Any]:
        query = select(Product).options(selectinload(Product.tags), selectinload(Product.reviews))
        with Session(self.engine) as session:
            return {str(product.id): describe(product) for product in session.scalars(query)}

    def assert_exact(self) -> None:
        self.builder.build_all()
        assert self.copy() == self.rows()


def create_tables(engine: Engine) -> None:
    """Unlike `create_all`, this does not install the triggers of other tests' applications."""
    for table in Base.metadata.sorted_tables:
        table.create(engine, checkfirst=True)


def create_builder(box: Pillarbox, engine: Engine) -> Builder:
    (builder,) = box._create_builders(Config(database=engine))  # noqa: SLF001 - Only the commands call it.
    return builder


def __getattr__(name: str) -> Pillarbox:
    if name != "box":
        raise AttributeError(name)

    box = Pillarbox(open_engine(os.environ["CATALOG"]), broker="database", routes=ROUTES)
    box.publish(Product, to_event, depends_on=DEPENDS_ON)
    return box
