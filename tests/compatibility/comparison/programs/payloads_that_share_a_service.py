"""Each payload of a poll refers to one service, which is large and cannot be copied."""

import os
import threading

from aiokafka import ConsumerRecord

from saferetry import App, MongoClient


class Catalogue:
    """Stands for thousands of entries."""

    copies = 0

    def __deepcopy__(self, memo):
        Catalogue.copies += 1
        return Catalogue()


class Service:
    def __init__(self):
        self.catalogue = Catalogue()
        self.lock = threading.Lock()


class Payment:
    def __init__(self, cents, service):
        self.cents = cents
        self.service = service


client = MongoClient(os.environ["MONGODB_URI"])
payments = client.get_default_database().payments
app = App("billing", client)


@app.once()
def book(records):
    payments.insert_many({"cents": record.value.cents} for record in records)


service = Service()
book(
    [
        ConsumerRecord("payments", 0, n, 1, 0, None, Payment(n, service), None, 0, 2, ())
        for n in range(100)
    ]
)
print("booked:", payments.count_documents({}))
print("cost of copies:", Catalogue.copies)
