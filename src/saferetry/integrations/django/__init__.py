"""A Django database engine: django-mongodb-backend with a saferetry client."""

from django.db import DEFAULT_DB_ALIAS, connections
from django.db.backends.signals import connection_created

from saferetry._base.validation import require
from saferetry.app import App

__all__ = ["create_app"]


def create_app(name: str, *, using: str = DEFAULT_DB_ALIAS) -> App:
    """Return an `App` whose handlers' ORM queries join their transactions. It does not connect.

    The app follows Django to its test database.

    Args:
        name: the service's name, as for `App`.
        using: an alias in `DATABASES`. The idempotency records are stored in its database.

    Raises:
        ConfigurationError: that database has another engine.
    """
    require(
        hasattr(connections[using], "shared_client"),
        f'App {name!r} needs a saferetry client: set DATABASES["{using}"]["ENGINE"] = "{__name__}"',
    )
    app = App(name)
    database = None

    def follow(**_signal: object) -> None:
        nonlocal database
        connection = connections[using]
        client = connection.shared_client()
        if app.client is not client or database != connection.settings_dict["NAME"]:
            app.client = client
            database = connection.settings_dict["NAME"]

    follow()
    connection_created.connect(follow, weak=False)
    return app
