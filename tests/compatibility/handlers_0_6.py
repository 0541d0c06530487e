"""A service written for 0.6, in which a message that has only read leaves the key of its handler unused.

Idempotency records store the names of this module and its functions: do not move or rename any of them.
"""

from saferetry import App
from tests.compatibility import handlers_0_4
from tests.compatibility.handlers_0_2 import DATABASE, aiokafka_message
from tests.compatibility.handlers_0_5 import executions, read, sent

app = App("packer", database=DATABASE)


@app.once(key="order")
def pack_if_paid(order, message):
    return handlers_0_4.write([message]) if message.value() == b"paid" else read()


@app.once(key="order")
def declining(order, messages):
    read()


@app.once(key="order")
def matching_nothing(order, message):
    executions.append("sync")
    app.client[DATABASE].effects.delete_one({"_id": order})


CALLS = {
    "declined message": lambda: pack_if_paid("order-1", sent(1, b"placed")),
    "declined message whose key is used later": lambda: pack_if_paid("order-2", sent(2, b"placed")),
    "message after a declined one": lambda: pack_if_paid("order-2", sent(3, b"paid")),
    "declined batch": lambda: declining("order-3", [sent(4), sent(5)]),
    "declined message of aiokafka": lambda: declining("order-4", aiokafka_message(6)),
    "write that matched nothing": lambda: matching_nothing("order-5", sent(7)),
}
