"""What the client asks about the libraries around it. The drop-in loads no other of these files."""

from collections.abc import Set

# The ODMs, one of whose calls can make several operations.
ODM_PACKAGES = ("beanie.", "django_mongodb_backend.", "mongoengine.", "odmantic.")


def replacement_for_client_of(packages: Set[str]) -> str | None:
    """Return what to use in place of another library's client, whose classes are from these."""
    if "mongomock" in packages or "mongomock_motor" in packages:
        return "use MockClient or AsyncMockClient of saferetry.testing"
    if "motor" in packages:
        return "beside or instead of Motor's, use: from saferetry import AsyncMongoClient"
    if "flask_pymongo" in packages:
        return "pass the cx of saferetry.integrations.flask.PyMongo"
    return None
