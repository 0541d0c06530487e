"""Intercepts a handler's calls of `ClientEncryption`, and can give them another cache of keys.

A data key whose creation has been rolled back must not be used, although the driver has cached it.
"""

from collections.abc import Callable
from functools import partial
from operator import attrgetter
from types import ModuleType
from typing import Any, NamedTuple
from weakref import WeakSet

from saferetry._base.steps import Steps
from saferetry._client.driver.backend import backend_of
from saferetry._client.driver.binding import current_transaction
from saferetry._client.driver.check import check_encryption
from saferetry._client.driver.decryption import Collectors, watch_decryption
from saferetry._client.driver.types import AnyClient

_READS = ("encrypt", "encrypt_expression", "decrypt", "get_key", "get_key_by_alt_name")
_CLASSES = {
    "pymongo.synchronous.encryption": "ClientEncryption",
    "pymongo.asynchronous.encryption": "AsyncClientEncryption",
}


class KeyCaches:
    """Caches of data keys that stand in for those of the `ClientEncryption` objects. Thread-safe.

    A cache belongs to one of pymongocrypt's encrypters, which cannot remove a key from it.
    """

    def __init__(self) -> None:
        self._substitutes: dict[object, object] = {}
        self._bypassed: set[object] = set()

    def substitute_for(self, encrypter: Any) -> object:
        """Return the encrypter to use in place of a shared one."""
        vault, substitutes = encrypter.callback, self._substitutes
        if vault not in substitutes:
            substitutes[vault] = _with_empty_cache(encrypter)
            self._bypassed.add(vault)
        return substitutes[vault]

    def clear(self) -> None:
        """Forget all keys."""
        self._substitutes = {}

    def expire_shared(self) -> None:
        """Empty the bypassed caches, where a new key would have evicted an old one of its name."""
        _expired_vaults.update(self._bypassed.copy())


_expired_vaults = WeakSet[Any]()


class KeyVaultCall(NamedTuple):
    """A call that has not been made yet, with the client of its key vault."""

    client: AnyClient
    send: Callable[[], Any]


type CallRunner = Callable[[KeyVaultCall], Steps[Any]]
type CacheChoice = Callable[[AnyClient], KeyCaches | None]


def intercept_encryption(
    *, read: CallRunner, change: CallRunner, caches: CacheChoice, collectors: Collectors
) -> None:
    """Patch PyMongo's encryption modules, but only when the application has imported them.

    Args:
        read: makes a call that may read data keys.
        change: makes a call that creates or names a data key.
        caches: returns where a vault with this client keeps its keys for the running code, or None
            for the usual cache.
        collectors: returns where to note the values that a client decrypts automatically.
    """
    import wrapt  # noqa: PLC0415 - the client alone does not need it

    def wrap(owner: type, method: str, runner: CallRunner, path_to_client: str) -> None:
        wrapper = partial(_intercept, runner, attrgetter(path_to_client))
        wrapt.wrap_function_wrapper(owner, method, wrapper)

    def patch(module: ModuleType) -> None:
        check_encryption(module.__name__)
        watch_decryption(module, collectors)
        owner = getattr(module, _CLASSES[module.__name__])
        owner._encryption = property(partial(_get_encrypter, caches), _set_encrypter)
        for method in _READS:
            wrap(owner, method, read, "_key_vault_client")
        wrap(owner, "add_key_alt_name", change, "_key_vault_client")
        # Not `create_data_key`, which the application may have bound to a name before this patch.
        wrap(module._EncryptionIO, "insert_data_key", change, "key_vault_coll.database.client")

    for module_name in _CLASSES:
        wrapt.register_post_import_hook(patch, module_name)


def _get_encrypter(choose_caches: CacheChoice, encryption: Any) -> object:
    shared = vars(encryption)["_encryption"]
    if shared is None:  # it is closed
        return None
    if (caches := choose_caches(encryption._key_vault_client)) is not None:
        return caches.substitute_for(shared)
    if shared.callback in _expired_vaults:
        encryption._encryption = _with_empty_cache(shared)
        _expired_vaults.discard(shared.callback)
    return vars(encryption)["_encryption"]


def _set_encrypter(encryption: object, encrypter: object) -> None:
    vars(encryption)["_encryption"] = encrypter


def _with_empty_cache(encrypter: Any) -> object:
    return type(encrypter)(encrypter.callback, encrypter.mongocrypt._MongoCrypt__opts)


def _intercept(
    runner: CallRunner,
    client_of: Callable[[object], AnyClient],
    original: Callable[..., object],
    owner: object,
    args: tuple[object, ...],
    kwargs: Any,
) -> object:
    if current_transaction.get() is None:
        return original(*args, **kwargs)
    call = KeyVaultCall(client_of(owner), partial(original, *args, **kwargs))
    return backend_of(call.client).run(runner(call))
