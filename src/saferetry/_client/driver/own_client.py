"""The check that a client is saferetry's, and so has its hooks."""

from pymongo.asynchronous.mongo_client import AsyncMongoClient
from pymongo.synchronous.mongo_client import MongoClient

from saferetry._base.objects import module_name_of
from saferetry._client.driver.hooks import ClientHooks
from saferetry._frameworks.clients import replacement_for_client_of
from saferetry.errors import ConfigurationError


def require_own_client(client: object, subject: str) -> None:
    """Refuse anything but a saferetry client, and say what replaces it."""
    if isinstance(client, ClientHooks):
        return
    given = client.__class__
    packages = {module_name_of(base).partition(".")[0] for base in given.__mro__}
    if given.__name__.endswith(("Database", "Collection")):
        remedy = "pass the client that it belongs to"
    elif (replacement := replacement_for_client_of(packages)) is not None:
        remedy = replacement
    elif isinstance(client, AsyncMongoClient):
        remedy = "from saferetry import AsyncMongoClient"
    elif isinstance(client, MongoClient):
        remedy = "from saferetry import MongoClient"
    else:
        remedy = "pass saferetry.MongoClient(uri), or AsyncMongoClient(uri) for async code"
    name = f"{module_name_of(given)}.{given.__qualname__}"
    raise ConfigurationError(f"{subject} needs a saferetry client, not {name}: {remedy}")
