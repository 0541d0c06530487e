"""A handler inside a pickled wrapper, its bare function sent by value, and an inspected method."""

import copy
import functools
import inspect
import os
import pickle

import cloudpickle

from saferetry import App, MongoClient

app = App(os.environ["TOPIC"], MongoClient(os.environ["MONGODB_URI"]))


@app.once(key="key")
def price(key, quantity):
    return 3 * quantity


class Till:
    @app.once(key="key")
    def total(self, key, *, tip=0):
        return 10 + tip


wrapper = functools.update_wrapper(functools.partial(price, quantity=2), price)
print(pickle.loads(pickle.dumps(wrapper))("a"))  # noqa: S301 - trusted data
print(cloudpickle.loads(cloudpickle.dumps(price.__wrapped__))("a", 5))
till = Till()
print(inspect.signature(till.total), till.total.__func__ is Till().total.__func__)
print(copy.deepcopy(till.total)("b", tip=1), Till.total(till, "b", tip=1))
