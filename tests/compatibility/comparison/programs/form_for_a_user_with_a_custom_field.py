"""A handler that takes a request and a form for its user charges a custom field's model, and is rerun."""

import io
import os
import sys

import django
import pydantic
from django.conf import settings
from django.core.handlers.wsgi import WSGIRequest
from django.db import models
from django.forms import modelform_factory

from saferetry import App, MongoClient

settings.configure(INSTALLED_APPS=["__main__"])  # only an installed model can be copied
django.setup()
app = App(os.environ["TOPIC"], MongoClient(os.environ["MONGODB_URI"]))
# As from a real server. Its stream of errors keeps the request from being copied.
ENVIRON = {"REQUEST_METHOD": "POST", "wsgi.input": io.BytesIO(), "wsgi.errors": sys.stderr}
errors = [TimeoutError()]


class Wallet(pydantic.BaseModel):
    cents: int


class WalletField(models.Field):
    pass


class Customer(models.Model):
    name = models.TextField()
    wallet = WalletField()

    class Meta:
        app_label = "__main__"


@app.once(key="key", same=(), retry_on=TimeoutError)
def charge(key, request, form):
    customer = form.save(commit=False)
    customer.wallet.cents -= 30
    if errors:
        raise errors.pop()
    return customer.wallet.cents


request = WSGIRequest(ENVIRON)
request.user = Customer(name="old", wallet=Wallet(cents=100))
form = modelform_factory(Customer, fields=["name"])({"name": "new"}, instance=request.user)
print(charge("k", request, form))
