from litestar.testing import TestClient
from shop import ItemCreated, alchemy, app, search
from sqlalchemy.ext.asyncio import create_async_engine


def test_a_new_item_is_indexed(pillarbox_outbox, tmp_path):
    url = f"sqlite+aiosqlite:///{tmp_path}/test.db"
    alchemy.engine_instance = create_async_engine(url)
    alchemy.session_maker = None
    with TestClient(app) as client:
        response = client.post("/items?name=lamp")

    assert pillarbox_outbox.one(ItemCreated).payload.id == response.json()["id"]
    assert pillarbox_outbox.deliver_to(search).applied == 1
