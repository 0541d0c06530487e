"""The Kafka consumer: `python -m orders.consumer`."""

import logging
import os
from typing import Any

from orders.service import app
from saferetry import MongoClient


def main() -> None:
    """Book payments and deliver the outbox until SIGTERM or Ctrl-C."""
    logging.basicConfig(level=logging.INFO)
    with MongoClient[dict[str, Any]](os.environ["MONGODB_URI"]) as client:
        app.client = client
        app.run(os.environ["KAFKA_BROKERS"])


if __name__ == "__main__":
    main()
