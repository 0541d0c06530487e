"""Reports what a client with `auto_encryption_opts` decrypts, and encrypts with the same keys.

The values are taken from the driver's own decryption. Decrypting them a second time would fail if
the handler had deleted their key in between.
"""

import sys
from collections.abc import Callable, Iterator
from functools import partial
from types import ModuleType
from typing import Any

import bson
from bson import Binary
from bson.codec_options import CodecOptions, DatetimeConversion, TypeRegistry

from saferetry._base.steps import Steps
from saferetry._client.driver.backend import backend_of, is_async
from saferetry._client.driver.types import AnyClient

# Takes a ciphertext, and the value that a client has decrypted it to.
type Collector = Callable[[Binary, object], None]
# Returns where to note what the running code decrypts, and for which clients.
type Collectors = Callable[[], list[tuple[AnyClient, Collector]]]

_ENCRYPTED_SUBTYPE = 6
_ALGORITHM = "AEAD_AES_256_CBC_HMAC_SHA_512-Random"  # the one that accepts documents and arrays
# A ciphertext's first byte gives its format. These are Queryable Encryption's insert payloads,
# which are BSON documents. Every other format continues with the UUID of its data key.
_DOCUMENT_FORMATS = (4, 11)


def watch_decryption(module: ModuleType, collectors: Collectors) -> None:
    """Patch the automatic decryption in one of PyMongo's two encryption modules."""
    from wrapt import wrap_function_wrapper  # noqa: PLC0415 - the client alone does not need it

    wrap_function_wrapper(module._Encrypter, "decrypt", partial(_decrypt, collectors))


def _decrypt(
    collectors: Collectors,
    original: Callable[..., object],
    encrypter: object,
    args: tuple[bytes, ...],
    kwargs: Any,
) -> object:
    own = [
        (client, collect)
        for client, collect in collectors()
        if vars(client).get("_encrypter") is encrypter
    ]
    if not own:
        return original(*args, **kwargs)
    client = own[0][0]

    def decrypt_and_collect() -> Steps[bytes]:
        reply = args[0]
        decrypted: bytes = yield partial(original, *args, **kwargs)
        if decrypted != reply:
            codec = _without_users_code(client.codec_options)
            before, after = bson.decode(reply, codec), bson.decode(decrypted, codec)
            for ciphertext, value in _pairs(before, after):
                for _, collect in own:
                    collect(ciphertext, value)
        return decrypted

    return backend_of(client).run(decrypt_and_collect())


def _without_users_code(codec: CodecOptions[Any]) -> CodecOptions[Any]:
    """Return options that run no type decoder, and accept whatever a collection's own may."""
    return codec.with_options(
        document_class=dict,
        type_registry=TypeRegistry(),
        unicode_decode_error_handler="replace",
        datetime_conversion=DatetimeConversion.DATETIME_AUTO,
    )


def _pairs(before: object, after: Any) -> Iterator[tuple[Binary, object]]:
    """Yield each ciphertext in a reply, with the value in its place after the decryption."""
    if isinstance(before, dict):
        for name, item in before.items():
            yield from _pairs(item, after[name])
    elif isinstance(before, list):
        for item, decrypted in zip(before, after, strict=True):
            yield from _pairs(item, decrypted)
    elif isinstance(before, Binary) and is_ciphertext(before) and not is_ciphertext(after):
        yield before, after


def is_ciphertext(value: object) -> bool:
    """Return whether a value is encrypted."""
    return isinstance(value, Binary) and value.subtype == _ENCRYPTED_SUBTYPE


def encrypt_like(
    client: Any, value: object, ciphertext: Binary, codec: CodecOptions[Any]
) -> Steps[Binary]:
    """Encrypt a value with the data key of a ciphertext that the client has decrypted.

    The explicit encrypter's method needs only what the automatic encrypter has too. Borrowing it
    uses the client's cache of keys, so that neither the key vault nor the key service is asked.

    Raises:
        EncryptionError: the key has left that cache, and cannot be fetched again.
    """
    encrypter = client._encrypter
    module = sys.modules[type(encrypter).__module__]
    explicit = module.AsyncExplicitEncrypter if is_async(client) else module.ExplicitEncrypter
    document = bson.encode({"v": value}, codec_options=codec)
    encrypt = partial(explicit.encrypt, encrypter._auto_encrypter, document, _ALGORITHM)
    with module._wrap_encryption_errors():
        reply = yield partial(encrypt, key_id=_key_id_of(ciphertext))
    encrypted: Binary = bson.decode(reply)["v"]
    return encrypted


def _key_id_of(ciphertext: Binary) -> bytes:
    if ciphertext[0] in _DOCUMENT_FORMATS:
        return bytes(bson.decode(ciphertext[1:])["u"])
    return ciphertext[1:17]
