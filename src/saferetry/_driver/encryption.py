"""Reports the calls of `ClientEncryption` that a handler makes."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from types import ModuleType
from typing import Any, NamedTuple

from saferetry._base.steps import Steps
from saferetry._driver.backend import backend_of
from saferetry._driver.binding import current_transaction
from saferetry._driver.types import AnyClient

_READS = ("encrypt", "encrypt_expression", "decrypt", "get_key", "get_key_by_alt_name")
_CHANGES = ("create_data_key", "add_key_alt_name", "remove_key_alt_name")
_CLASSES = {
    "pymongo.synchronous.encryption": "ClientEncryption",
    "pymongo.asynchronous.encryption": "AsyncClientEncryption",
}

# The full names of the collections that this process's handlers have used as key vaults.
key_vaults: set[str] = set()


class KeyVaultCall(NamedTuple):
    """A call that has not been made yet, with the client and the full name of its key vault."""

    client: AnyClient
    vault: str
    send: Callable[[], Any]


CallRunner = Callable[[KeyVaultCall], Steps[Any]]


def intercept_key_vault_calls(*, read: CallRunner, change: CallRunner) -> None:
    """Patch PyMongo's encryption modules, but only when the application has imported them.

    Args:
        read: makes a call that may read data keys.
        change: makes a call that creates a data key or changes its names.
    """
    import wrapt  # noqa: PLC0415 - the client alone does not need it

    def patch(module: ModuleType) -> None:
        owner = getattr(module, _CLASSES[module.__name__])
        for methods, runner in ((_READS, read), (_CHANGES, change)):
            for method in methods:
                wrapt.wrap_function_wrapper(owner, method, partial(_intercept, runner))

    for module_name in _CLASSES:
        wrapt.register_post_import_hook(patch, module_name)


def _intercept(
    runner: CallRunner,
    original: Callable[..., object],
    encryption: Any,
    args: tuple[object, ...],
    kwargs: Any,
) -> object:
    if current_transaction.get() is None:
        return original(*args, **kwargs)
    call = KeyVaultCall(
        encryption._key_vault_client,
        encryption._key_vault_namespace,
        partial(original, *args, **kwargs),
    )
    key_vaults.add(call.vault)
    return backend_of(call.client).run(runner(call))
