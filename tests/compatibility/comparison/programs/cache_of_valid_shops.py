"""A correct handler that tests a set in memory and adds to it, with a write in between."""

import os

from saferetry import App, MongoClient

client = MongoClient(os.environ["MONGODB_URI"])
db = client.get_database()
app = App(os.environ["TOPIC"], client)
valid_shops = set()


@app.once(key="order")
def place(order, shop):
    if shop not in valid_shops:
        if db.shops.find_one(shop) is None:
            db.rejections.insert_one({"_id": order})
            return "unknown shop"
        valid_shops.add(shop)
    db.orders.insert_one({"_id": order})
    return "placed"


db.shops.insert_one({"_id": "north"})
print(place(1, "north"), place(2, "north"), place(3, "south"))
print(db.orders.distinct("_id"), db.rejections.distinct("_id"))
