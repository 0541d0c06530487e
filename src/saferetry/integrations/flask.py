"""Flask-PyMongo with a saferetry client."""

from typing import Any

import flask
import flask_pymongo
from flask_pymongo import wrappers

from saferetry._base.secrets import handles_secrets
from saferetry.client import MongoClient
from saferetry.settings import Settings

__all__ = ["PyMongo"]


class _Client(MongoClient[dict[str, Any]], wrappers.MongoClient):  # type: ignore[misc]  # hooks
    """A saferetry client whose collections have Flask-PyMongo's `find_one_or_404`."""


class PyMongo(flask_pymongo.PyMongo):
    """A `flask_pymongo.PyMongo` whose `cx` is a `saferetry.MongoClient`."""

    @handles_secrets
    def init_app(
        self,
        app: flask.Flask,
        uri: str | None = None,
        *args: Any,
        saferetry: Settings | None = None,
        **kwargs: Any,
    ) -> None:
        """Configure the Flask app and create the client, which takes the other arguments."""
        # The extension cannot be given a client class. Its own client never connects.
        super().init_app(app, uri, *args, **{**kwargs, "connect": False})
        if self.cx is not None:
            self.cx.close()
        kwargs.setdefault("connect", False)  # the server may fork its workers
        self.cx = _Client(uri or app.config["MONGO_URI"], *args, saferetry=saferetry, **kwargs)
        if self.db is not None:
            self.db = self.cx[self.db.name]
