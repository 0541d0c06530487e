"""What a topic's handler gets under a given annotation."""

from saferetry import App
from saferetry.testing import MockClient, feed


def received_for(annotation, message, **options):
    """Define a handler with this annotation, feed it a message, and return its argument."""
    app = App("shop", MockClient(), database="shop")
    received = []

    @app.topic("orders", **options)
    def handle(argument: annotation):
        received.append(argument)

    feed(app, "orders", message)
    [argument] = received
    return argument
