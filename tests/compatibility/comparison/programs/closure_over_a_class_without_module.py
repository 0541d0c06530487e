"""A handler closes over an object of a SWIG library, whose pointer's class has no `__module__`."""

import os

from saferetry import App, MongoClient

app = App(os.environ["TOPIC"], MongoClient(os.environ["MONGODB_URI"]))
db = app.client.get_default_database()
# `type` takes the module from its caller's globals, which are empty here.
Pointer = eval("type('Pointer', (), {})", {})  # noqa: S307 - a constant


class Index:
    def __init__(self):
        self.this = Pointer()

    def nearest(self, query):
        return query.upper()


def make_handler(index):
    @app.once(key="query")
    def search(query):
        db.hits.insert_one({"hit": index.nearest(query)})

    return search


search = make_handler(Index())
search("book")
search("book")
print(db.hits.count_documents({}))
