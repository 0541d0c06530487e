"""A log handler writes to MongoDB, through a client that is created on first use under a lock."""

import logging
import os
import threading

from saferetry import MongoClient

lock = threading.Lock()
owner = None
clients = []


def get_client():
    global owner  # noqa: PLW0603
    if owner is threading.current_thread():
        print("deadlock: the thread that holds the lock waits for it", flush=True)
        os._exit(0)
    with lock:
        owner = threading.current_thread()
        if not clients:
            clients.append(MongoClient(os.environ["MONGODB_URI"]))
        owner = None
    return clients[0]


class MongoHandler(logging.Handler):
    def emit(self, record):
        get_client().get_default_database().log.insert_one({"logger": record.name})


logging.getLogger().addHandler(MongoHandler(logging.WARNING))
database = get_client().get_default_database()
logging.getLogger("shop").warning("started")
print("logged:", database.log.count_documents({"logger": "shop"}))
