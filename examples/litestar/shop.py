import os
from dataclasses import dataclass

from advanced_alchemy.base import BigIntBase
from advanced_alchemy.extensions.litestar import SQLAlchemyAsyncConfig, SQLAlchemyPlugin
from advanced_alchemy.repository import SQLAlchemyAsyncRepository
from litestar import Litestar, post
from litestar.di import NamedDependency
from litestar.params import FromQuery
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Mapped, mapped_column

from pillarbox import Pillarbox, Received, event_type


class Item(BigIntBase):
    name: Mapped[str]
    indexed: Mapped[bool] = mapped_column(default=False)


class Items(SQLAlchemyAsyncRepository[Item]):
    model_type = Item


@event_type("item.created", aggregate="item", id_field="id", to="items")
@dataclass
class ItemCreated:
    id: int


alchemy = SQLAlchemyAsyncConfig(
    connection_string=os.getenv("DATABASE_URL", "sqlite+aiosqlite:///shop.db"),
    before_send_handler="autocommit",  # commits if the response is successful
    create_all=True,
)
broker = os.getenv("BROKER_URL", "database")
box = Pillarbox(alchemy.get_engine, broker=broker)
box.tables(BigIntBase.metadata)


@post("/items")
async def create(
    name: FromQuery[str],
    db_session: NamedDependency[AsyncSession],
) -> dict[str, int]:
    item = await Items(session=db_session).add(Item(name=name))
    await box.add(db_session, ItemCreated(item.id))
    return {"id": item.id}


plugins = [SQLAlchemyPlugin(alchemy), box.litestar_plugin()]
app = Litestar([create], plugins=plugins)
search = box.consumer("search", sources=["items"])


@search.on
async def index(event: Received[ItemCreated], session: AsyncSession):
    item = await Items(session=session).get(event.payload.id)
    item.indexed = True
