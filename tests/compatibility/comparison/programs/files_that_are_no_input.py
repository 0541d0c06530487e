"""A rerun with a log file, a lookup file, a service's generator and the file that feeds the loop."""

import itertools
import os
import tempfile
from pathlib import Path

from saferetry import App, MongoClient

client = MongoClient(os.environ["MONGODB_URI"])
app = App(os.environ["TOPIC"], client)
failed = set()


class Importer:
    def __init__(self, orders, prices, log):
        self.orders, self.prices, self.log = orders, prices, log
        self.numbers = (f"invoice-{number}" for number in itertools.count())

    def price_of(self, product):
        self.prices.seek(0)
        return next(line.split()[1] for line in self.prices if line.startswith(product))


@app.once(key="product", same=(), retry_on=TimeoutError)
def book(product, importer):
    print(product, file=importer.log)
    invoice = {"_id": next(importer.numbers), "price": importer.price_of(product)}
    client.get_database().invoices.insert_one(invoice)
    if product not in failed:
        failed.add(product)
        raise TimeoutError


with tempfile.TemporaryDirectory() as folder:
    orders, prices, log = (Path(folder, name) for name in ("orders", "prices", "log"))
    orders.write_text("pen\nink\npad\n")
    prices.write_text("ink 4\npad 2\npen 3\nnib 1\n")
    with orders.open() as orders_file, prices.open() as prices_file, log.open("w+") as log_file:
        importer = Importer(orders_file, prices_file, log_file)
        for line in importer.orders:
            book(line.strip(), importer)
    print(log.read_text().split())
print(list(client.get_database().invoices.find().sort("_id")))
