"""A view reads the form that its handler has validated, after a rerun."""

import io
import os

import django
from django.conf import settings
from django.core.handlers.wsgi import WSGIRequest
from django.db import models
from django.forms import modelform_factory

from saferetry import App, MongoClient

settings.configure()
django.setup()
app = App(os.environ["TOPIC"], MongoClient(os.environ["MONGODB_URI"]))
errors = [TimeoutError()]


class Customer(models.Model):
    name = models.TextField()

    class Meta:
        app_label = "shop"


@app.once(key="key", same=(), retry_on=TimeoutError)
def rename(key, request, form):
    customer = form.save(commit=False)
    if errors:
        raise errors.pop()
    return customer.name


request = WSGIRequest({"REQUEST_METHOD": "POST", "wsgi.input": io.BytesIO()})
request.user = Customer(name="old")
form = modelform_factory(Customer, fields=["name"])({"name": "new"}, instance=request.user)
print(rename("k", request, form), form.cleaned_data)
