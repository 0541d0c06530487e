"""The check of the private names that saferetry uses from Confluent's Schema Registry client.

`_frameworks/schema_registry.py` finds them in an error's traceback. Without them, an outage of the
registry could be taken for a bad payload, and send valid messages to the dead letters.
"""

import inspect
import pkgutil
from collections.abc import Callable, Iterator

import confluent_kafka

from saferetry._base.signatures import signature_of
from saferetry._frameworks import schema_registry
from saferetry.errors import ConfigurationError

_NEWEST_TESTED = "2.17"

# Methods, and those of their parameters that are read. `{}` is the async API's class prefix.
_METHODS = {
    "schema_registry_client:_{}RestClient.send_request": "",
    "schema_registry_client:{}SchemaRegistryClient.get_schema": "schema_id subject_name",
    "schema_registry_client:{}SchemaRegistryClient.lookup_schema": "subject_name",
    "serde:{}BaseSerde._get_reader_schema": "",
}
# Older releases have none of these, and so make no such request.
_NEWER_METHODS = {
    "schema_registry_client:{}SchemaRegistryClient.get_associations_by_resource_name": (
        "resource_name"
    ),
}


def check_registry_client() -> None:
    """Check that each private name exists, if the program has imported the registry's client.

    Raises:
        ConfigurationError: A name is missing.
    """
    if schema_registry.is_imported() and (missing := list(_missing_names())):
        raise ConfigurationError(
            f"confluent-kafka {confluent_kafka.__version__} lacks {', '.join(missing)}, which "
            "saferetry needs to tell a schema registry's outage from a bad message: install "
            f"'confluent-kafka=={_NEWEST_TESTED}.*', or upgrade saferetry"
        )


def _missing_names() -> Iterator[str]:
    for template, parameters in (_METHODS | _NEWER_METHODS).items():
        for path in (f"_sync.{template.format('')}", f"_async.{template.format('Async')}"):
            try:
                method = pkgutil.resolve_name(f"{schema_registry.PACKAGE}.{path}")
            except ImportError, AttributeError:
                if template in _METHODS:
                    yield path
            else:
                yield from (f"{path}.{name}" for name in parameters.split() if _lacks(method, name))


def _lacks(method: Callable[..., object], parameter: str) -> bool:
    """Return whether a parameter is missing, and not merely hidden by a patch or a mock."""
    function = inspect.unwrap(method)
    if not (inspect.isfunction(function) and function.__module__.startswith("confluent_kafka.")):
        return False
    return parameter not in signature_of(function).parameters
