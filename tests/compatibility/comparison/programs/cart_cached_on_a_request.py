"""Middleware caches the session's cart on the request, and the handler that reads it is rerun.

The first cache tests its own attribute, as the manual advises. The second has a separate flag.
"""

import io
import os
import sys

import django
from django.conf import settings
from django.contrib.sessions.backends.signed_cookies import SessionStore
from django.core.handlers.wsgi import WSGIRequest

from saferetry import App, MongoClient

settings.configure(SECRET_KEY="only for tests")
django.setup()
app = App(os.environ["TOPIC"], MongoClient(os.environ["MONGODB_URI"]))
# As from a real server. Its stream of errors keeps the request from being copied.
ENVIRON = {"REQUEST_METHOD": "POST", "wsgi.input": io.BytesIO(), "wsgi.errors": sys.stderr}


def by_attribute(request):
    if not request._cart:
        request._cart = request.session["cart"]
    return request._cart


def by_flag(request):
    if not request._cart_is_loaded:
        request._cart, request._cart_is_loaded = request.session["cart"], True
    return request._cart


CACHES = {"attribute": by_attribute, "flag": by_flag}


@app.once(key="cache", same=(), retry_on=TimeoutError)
def check_out(cache, request):
    items = list(CACHES[cache](request))
    if errors:
        raise errors.pop()
    return items


session = SessionStore()
session["cart"] = ["book", "pen"]
session.save()
for cache in CACHES:
    errors = [TimeoutError()]
    request = WSGIRequest(ENVIRON)
    request.session = SessionStore(session.session_key)
    request._cart, request._cart_is_loaded = [], False
    print(cache, check_out(cache, request))
