"""An application's tests, which pass in an ordinary run. `test_plugin.py` runs them."""

import os
import uuid
from contextlib import asynccontextmanager
from unittest import mock

import beanie
import celery
import django
import fastapi
import flask
import mongoengine
import pytest
from django.conf import settings
from django.db import models
from django.http import HttpResponse
from django.test import SimpleTestCase
from django.urls import path
from fastapi.testclient import TestClient

from saferetry import App, AsyncMongoClient, MongoClient
from saferetry.integrations.django import create_app

URI = os.environ["MONGODB_URI"]
send_email = mock.Mock()


def new_key():
    return uuid.uuid4().hex


# Flask, mongoengine and Celery

client = mongoengine.connect(
    host=URI, mongo_client_class=MongoClient, uuidRepresentation="standard"
)
accounts = App("accounts", client)
site = flask.Flask(__name__)
queue = celery.Celery(broker="memory://")


class User(mongoengine.Document):
    name = mongoengine.StringField(unique=True)  # its index is created in the first attempt
    credit = mongoengine.IntField(default=10)


@queue.task(name="index_user")
def index_user():
    pass


@queue.task(name="greet_user")
def greet_user():
    pass


@accounts.once(key="name", same=())
def sign_up(name, task):
    User(name=name).save().reload()
    queue.tasks[task].delay()  # task


@accounts.once(key="key")
def spend(key):
    flask.g.user.credit -= 1
    flask.g.user.save()  # stale user


@site.post("/spend")
def post_spend():
    flask.g.user = User(name=new_key()).save()
    spend(new_key())
    return ""


@pytest.mark.parametrize("task", ["index_user", "greet_user"])
def test_sign_up(task):
    queue.conf.task_always_eager = task == "greet_user"
    sign_up(new_key(), task)
    sign_up(new_key(), task)
    index_user.delay()


def test_flask():
    site.test_client().post("/spend")  # which turns any error into a response


# FastAPI and Beanie


class Coupon(beanie.Document):
    code: str


def test_fastapi():
    async_client = AsyncMongoClient(URI)
    unused = {"spring"}

    @asynccontextmanager
    async def lifespan(_):
        async with async_client:
            await beanie.init_beanie(async_client.get_database(), document_models=[Coupon])
            yield

    @App("coupons", async_client).once(key="key", name="redeem")
    async def redeem(key, code):
        await Coupon(code=code).insert()
        await Coupon.find(Coupon.code == code).count()  # search
        if code not in unused:
            raise fastapi.HTTPException(401)  # used coupon
        unused.remove(code)

    service = fastapi.FastAPI(lifespan=lifespan)

    @service.post("/coupons/{code}")
    async def post_coupon(code: str):
        await redeem(new_key(), code)

    with TestClient(service) as browser:
        assert browser.post("/coupons/spring").status_code == 200


# Django

settings.configure(
    ALLOWED_HOSTS=["testserver"],
    DATABASES={"default": {"ENGINE": "saferetry.integrations.django", "HOST": URI}},
    DEFAULT_AUTO_FIELD="django_mongodb_backend.fields.ObjectIdAutoField",
    ROOT_URLCONF=__name__,
)
django.setup()
shop = create_app("shop")


class Order(models.Model):
    item = models.TextField()

    class Meta:
        app_label = "shop"


@shop.once(key="key")  # handler
def place(key, item):
    Order.objects.create(item=item)  # order
    if item == "piano":
        raise LookupError(item)  # out of stock
    send_email(item)


def post_order(_request, item):
    try:
        place(new_key(), item)
    except LookupError:
        return HttpResponse(status=202)
    return HttpResponse()


urlpatterns = [path("orders/<item>", post_order)]


class OrderTests(SimpleTestCase):
    databases = "__all__"

    def test_django(self):
        self.client.post("/orders/book")
        send_email.assert_called_once()

    def test_out_of_stock(self):
        assert self.client.post("/orders/piano").status_code == 202
