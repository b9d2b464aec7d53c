from litestar.testing import TestClient
from shop import ItemCreated, app, search


def test_a_new_item_is_indexed(pillarbox_outbox):
    with TestClient(app) as client:
        answer = client.post("/items", json={"name": "lamp"})

    assert pillarbox_outbox.one(ItemCreated).payload.id == answer.json()["id"]
    assert pillarbox_outbox.deliver_to(search).applied == 1
