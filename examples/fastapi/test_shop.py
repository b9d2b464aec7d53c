from fastapi.testclient import TestClient
from shop import Item, ItemCreated, app, get_session, search
from sqlmodel import Session, SQLModel, create_engine


def test_a_new_item_is_indexed(pillarbox_outbox, tmp_path):
    engine = create_engine(f"sqlite:///{tmp_path}/test.db")
    SQLModel.metadata.create_all(engine)
    with Session(engine) as session, TestClient(app) as client:
        app.dependency_overrides[get_session] = lambda: session
        client.post("/items?name=lamp")

    assert pillarbox_outbox.one(ItemCreated).payload.id == 1
    pillarbox_outbox.deliver_to(search)
    with Session(engine) as session:
        assert session.get(Item, 1).indexed
