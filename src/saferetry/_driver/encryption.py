"""Intercepts a handler's calls of `ClientEncryption`, and can give them another cache of keys."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from types import ModuleType
from typing import Any, NamedTuple, TypeAlias

from saferetry._base.steps import Steps
from saferetry._driver.backend import backend_of
from saferetry._driver.binding import current_transaction
from saferetry._driver.types import AnyClient

_READS = ("encrypt", "encrypt_expression", "decrypt", "get_key", "get_key_by_alt_name")
_CHANGES = ("create_data_key", "add_key_alt_name")
_CLASSES = {
    "pymongo.synchronous.encryption": "ClientEncryption",
    "pymongo.asynchronous.encryption": "AsyncClientEncryption",
}

# An encrypter of pymongocrypt holds a cache of keys. These are substitutes, by their originals.
KeyCaches: TypeAlias = dict[object, object]


class KeyVaultCall(NamedTuple):
    """A call that has not been made yet, with the client of its key vault."""

    client: AnyClient
    send: Callable[[], Any]


CallRunner: TypeAlias = Callable[[KeyVaultCall], Steps[Any]]
CacheChoice: TypeAlias = Callable[[AnyClient], KeyCaches | None]


def intercept_key_vault_calls(*, read: CallRunner, change: CallRunner, caches: CacheChoice) -> None:
    """Patch PyMongo's encryption modules, but only when the application has imported them.

    Args:
        read: makes a call that may read data keys.
        change: makes a call that creates or names a data key.
        caches: returns where a vault with this client keeps its keys for the running code, or None
            for the usual cache.
    """
    import wrapt  # noqa: PLC0415 - the client alone does not need it

    def patch(module: ModuleType) -> None:
        owner = getattr(module, _CLASSES[module.__name__])
        owner._encryption = property(partial(_get_encrypter, caches), _set_encrypter)
        for methods, runner in ((_READS, read), (_CHANGES, change)):
            for method in methods:
                wrapt.wrap_function_wrapper(owner, method, partial(_intercept, runner))

    for module_name in _CLASSES:
        wrapt.register_post_import_hook(patch, module_name)


def _get_encrypter(choose_caches: CacheChoice, encryption: Any) -> object:
    shared = vars(encryption)["_encryption"]  # None once it is closed
    if shared is None or (caches := choose_caches(encryption._key_vault_client)) is None:
        return shared
    if shared not in caches:  # libmongocrypt cannot remove a key from a cache
        caches[shared] = type(shared)(shared.callback, shared.mongocrypt._MongoCrypt__opts)
    return caches[shared]


def _set_encrypter(encryption: object, encrypter: object) -> None:
    vars(encryption)["_encryption"] = encrypter


def _intercept(
    runner: CallRunner,
    original: Callable[..., object],
    encryption: Any,
    args: tuple[object, ...],
    kwargs: Any,
) -> object:
    if current_transaction.get() is None:
        return original(*args, **kwargs)
    call = KeyVaultCall(encryption._key_vault_client, partial(original, *args, **kwargs))
    return backend_of(call.client).run(runner(call))
