"""Keeps passwords out of error trackers, which send the `repr` of each variable in a traceback."""

import re
import sys
import traceback
from collections.abc import Callable, Iterable, Mapping
from functools import wraps
from typing import cast

from saferetry._base.tracebacks import chain_of

# All of librdkafka's settings for logins, so that one which it adds later is hidden too.
_KAFKA_LOGIN = re.compile(r"^(sasl|ssl|https)[._]|password|secret|user\.info")
# A URI with a login, or with options such as `tlsCertificateKeyFilePassword`.
_URI_WITH_SECRETS = re.compile(r"://.*[@=].*", re.DOTALL)
_WORD = re.compile(r"\S+")
# What follows the scheme of a URL that plainly has no login: a host without a port, and a path.
_HOST_AND_PATH = re.compile(r"[^/:@]*/[^:@]*")


class Secret(str):
    """Text that works like any other, but whose `repr` does not show it."""

    __slots__ = ()

    def __repr__(self) -> str:
        return "<secret>"


def conceal_kafka_settings(settings: Mapping[str, object]) -> dict[str, object]:
    """Return a copy in which the text of each login setting is a `Secret`."""
    return {
        name: Secret(value) if isinstance(value, str) and _KAFKA_LOGIN.search(str(name)) else value
        for name, value in settings.items()
    }


def conceal_run_argument[T](kafka: T) -> T:
    """Return the `kafka` argument of a run with its logins concealed, whatever its type."""
    return cast("T", conceal_kafka_settings(kafka)) if isinstance(kafka, Mapping) else kafka


def conceal_uris(text: str, arguments: Iterable[str]) -> str:
    """Return the text without the URIs among these arguments that may contain a password."""
    for argument in arguments:
        if uri := _URI_WITH_SECRETS.search(argument.strip()):
            for quoted in (repr(uri[0])[1:-1], uri[0]):
                text = text.replace(quoted, "://<secret>")
    return text


def conceal_logins(text: str) -> str:
    """Return an application's error text without the logins and queries of the URLs in it."""
    return _WORD.sub(lambda word: _conceal_url(word[0]), text)


def _conceal_url(word: str) -> str:
    """Hide a login, and a query, which may hold a token. Each may contain the other's delimiter."""
    address, _, query = word.partition("?")
    if "=" not in query:
        return _conceal_login(word)
    scheme, separator, location = address.partition("://")
    if separator and "@" in query and not _HOST_AND_PATH.fullmatch(location):
        # Either the `?` belongs to a password, or the `@` to the query, so no part is safe to show.
        return f"{scheme}://<secret>"
    return f"{_conceal_login(address)}?<secret>"


def _conceal_login(url: str) -> str:
    scheme, _, location = url.partition("://")
    login, _, host = location.rpartition("@")
    return f"{scheme}://<secret>@{host}" if login else url


def handles_secrets[**P, T](function: Callable[P, T]) -> Callable[P, T]:
    """Decorate a function so that its errors keep none of its variables, nor those of its callees.

    Their tracebacks still show the files and lines.
    """

    @wraps(function)
    def call(*args: P.args, **kwargs: P.kwargs) -> T:
        callers_error = sys.exception()
        try:
            return function(*args, **kwargs)
        except BaseException as exc:
            del args, kwargs
            for error in chain_of(exc, unrelated=callers_error):
                traceback.clear_frames(error.__traceback__)
            raise

    return call
