import os
from dataclasses import dataclass
from typing import Annotated

from fastapi import Depends, FastAPI
from sqlmodel import Field, Session, SQLModel, create_engine

from pillarbox import Pillarbox, Received, event_type


class Item(SQLModel, table=True):
    id: int | None = Field(default=None, primary_key=True)
    name: str
    indexed: bool = False


@event_type("item.created", aggregate="item", id_field="id", to="items")
@dataclass
class ItemCreated:
    id: int


engine = create_engine(os.getenv("DATABASE_URL", "sqlite:///shop.db"))
broker = os.getenv("BROKER_URL", "database")
box = Pillarbox(engine, broker=broker)
box.tables(SQLModel.metadata)  # for create_all()
app = FastAPI(lifespan=box.lifespan)  # each worker runs a relay


def get_session():
    with Session(engine) as session:
        yield session


@app.post("/items")
def create(name: str, session: Annotated[Session, Depends(get_session)]):
    session.add(item := Item(name=name))
    session.flush()
    box.add(session, ItemCreated(item.id))
    session.commit()
    return {"id": item.id}


search = box.consumer("search", sources=["items"])


@search.on
def index(event: Received[ItemCreated], session: Session):
    session.get(Item, event.payload.id).indexed = True


if __name__ == "__main__":
    SQLModel.metadata.create_all(engine)
