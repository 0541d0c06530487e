"""Client-side encryption with the real libmongocrypt, a local master key and no mongocryptd."""

from __future__ import annotations

from typing import Any

from bson.codec_options import CodecOptions
from pymongo import AsyncMongoClient
from pymongo.asynchronous.encryption import AsyncClientEncryption
from pymongo.encryption import Algorithm, ClientEncryption
from pymongo.encryption_options import AutoEncryptionOpts

KMS_PROVIDERS = {"local": {"key": bytes(range(96))}}
ALGORITHM = Algorithm.AEAD_AES_256_CBC_HMAC_SHA_512_Deterministic
VAULT = "key_vault"  # the collection of the data keys


def client_encryption(client: Any, database_name: str) -> Any:
    """Return a sync or async `ClientEncryption`, to suit `client`, with an empty cache of keys."""
    is_async = isinstance(client, AsyncMongoClient)
    encryption_class = AsyncClientEncryption if is_async else ClientEncryption
    return encryption_class(KMS_PROVIDERS, f"{database_name}.{VAULT}", client, CodecOptions())


def auto_encryption(database_name: str, **options: Any) -> AutoEncryptionOpts:
    """Return `auto_encryption_opts` that pass commands and replies through libmongocrypt.

    Replies are decrypted, but the program must encrypt its values itself: the analysis of queries
    needs mongocryptd or crypt_shared, which come only with MongoDB Enterprise and Atlas.
    """
    return AutoEncryptionOpts(
        KMS_PROVIDERS,
        f"{database_name}.{VAULT}",
        bypass_query_analysis=True,
        mongocryptd_bypass_spawn=True,
        **options,
    )
