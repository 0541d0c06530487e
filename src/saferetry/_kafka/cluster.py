"""Looking up the IDs of a Kafka cluster and its topics."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import cast

from confluent_kafka import KafkaError, KafkaException, TopicCollection
from confluent_kafka.admin import AdminClient

from saferetry._kafka.retries import is_broker_unavailable
from saferetry.errors import ConfigurationError, SafeRetryError

REQUEST_TIMEOUT = 10.0  # seconds to wait for a broker's response


@dataclass(frozen=True, slots=True)
class ClusterInfo:
    """A cluster's ID and its topics' IDs by name. An ID is empty if the broker reports none."""

    cluster_id: str
    topic_ids: Mapping[str, str]


def describe_cluster(settings: Mapping[str, object], topics: list[str]) -> ClusterInfo:
    """Ask the broker for the IDs of the cluster and of the given topics.

    Raises:
        ConfigurationError: A setting is invalid, or a topic is missing or not readable.
        SafeRetryError: Kafka is unreachable.
    """
    # librdkafka's log would only repeat the errors raised here.
    admin_settings = {**settings, "log_level": 0}
    try:
        # AdminClient accepts callbacks too, although its annotation names only scalars.
        admin = AdminClient(cast("dict[str, str | int | float | bool]", admin_settings))
    except KafkaException as exc:
        raise ConfigurationError(f"invalid Kafka settings: {exc.args[0].str()}") from exc

    topic_ids = {}
    futures = admin.describe_topics(TopicCollection(topics), request_timeout=REQUEST_TIMEOUT)
    for name, future in futures.items():
        try:
            topic_ids[name] = str(future.result().topic_id or "")
        except KafkaException as exc:
            error = exc.args[0]
            details = f"{settings.get('bootstrap.servers')} ({error.name()}, {error.str()})"
            if is_broker_unavailable(exc) and error.code() != KafkaError.UNKNOWN_TOPIC_OR_PART:
                raise SafeRetryError(f"cannot reach Kafka at {details}") from exc
            raise ConfigurationError(
                f"cannot read topic {name!r} at {details}: "
                "create it, or grant this user read access"
            ) from exc

    cluster_id = str(admin.list_topics(timeout=REQUEST_TIMEOUT).cluster_id or "")
    return ClusterInfo(cluster_id, topic_ids)
