"""One upload service in each of three frameworks. `UPLOADS_URI` names its database.

A handler reads the user's quota, stores its input and raises the quota's count, so concurrent
requests of one user cause reruns. `attempts` gets a document for each attempt.
"""

import asyncio
import os
import time

import django.conf
import fastapi
import flask
from django.core.asgi import get_asgi_application
from django.core.wsgi import get_wsgi_application
from django.http import HttpResponse
from django.urls import path

from saferetry import App, AsyncMongoClient, MongoClient, outside_transaction
from saferetry.errors import TransactionUsageError

SCAN_SECONDS = 0.05  # lets the requests overlap

client = MongoClient(os.environ["UPLOADS_URI"])
app = App("uploads", client)


def store(key, read):
    db = client.get_database()
    with outside_transaction():
        db.attempts.insert_one({})
    db.quotas.find_one("user")
    content = read()
    time.sleep(SCAN_SECONDS)
    db.quotas.update_one({"_id": "user"}, {"$inc": {"files": 1}})
    db.files.insert_one({"_id": key, "content": content})


@app.once(key="key", same=())
def store_upload(key, upload):
    store(key, upload.read)


def flask_app():
    web = flask.Flask(__name__)
    web.register_error_handler(TransactionUsageError, lambda _: ("", 409))

    @web.post("/upload/<key>")
    @app.once(key="key")
    def upload(key):
        store(key, flask.request.files["file"].read)
        return ""

    @web.post("/body/<key>")
    @app.once(key="key")
    def body(key):
        store(key, flask.request.get_data)
        return ""

    @web.post("/stream/<key>")
    @app.once(key="key")
    def stream(key):
        store(key, lambda: flask.request.stream.read())  # noqa: PLW0108 - opened in the attempt
        return ""

    return web


@app.once(key="key", same=())
def store_request(key, request, form):
    store(key, request.read if form == "stream" else lambda: request.body)


def django_view(request, form, key):
    try:
        if form == "upload":
            store_upload(key, request.FILES["file"])
        else:
            store_request(key, request, form)
    except TransactionUsageError:
        return HttpResponse(status=409)
    return HttpResponse()


urlpatterns = [path("<form>/<key>", django_view)]


def configure_django():
    django.conf.settings.configure(
        ROOT_URLCONF=__name__, ALLOWED_HOSTS=["127.0.0.1"], FILE_UPLOAD_MAX_MEMORY_SIZE=1_000_000
    )


def django_wsgi_app():
    configure_django()
    return get_wsgi_application()


def django_asgi_app():
    configure_django()
    return get_asgi_application()


def fastapi_app():
    web = fastapi.FastAPI()
    web.add_exception_handler(TransactionUsageError, lambda *_: fastapi.Response(status_code=409))
    async_client = AsyncMongoClient(os.environ["UPLOADS_URI"])
    db = async_client.get_database()

    @App("async-uploads", async_client).once(key="key", same=())
    async def store_async(key, source, read):
        with outside_transaction():
            await db.attempts.insert_one({})
        await db.quotas.find_one("user")
        content = await read(source)
        await asyncio.sleep(SCAN_SECONDS)
        await db.quotas.update_one({"_id": "user"}, {"$inc": {"files": 1}})
        await db.files.insert_one({"_id": key, "content": content})

    async def read_chunks(request):
        return b"".join([chunk async for chunk in request.stream()])

    @web.post("/upload/{key}")
    async def upload(key: str, file: fastapi.UploadFile):
        await store_async(key, file, lambda file: file.read())

    @web.post("/body/{key}")
    async def body(key: str, request: fastapi.Request):
        await store_async(key, request, fastapi.Request.body)

    @web.post("/stream/{key}")
    async def stream(key: str, request: fastapi.Request):
        await store_async(key, request, read_chunks)

    return web
