"""Finds out whether any broker accepts the credentials of a run's clients.

A client reads its TLS files once. After their renewal, the login of a new client says nothing about
those that are running, so the probe also tries the files as they were at the start.

The original of a PKCS #12 keystore cannot be tried, because librdkafka reads it only from a file.
After its renewal, the rejections of a single broker therefore end the worker, once.
"""

from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path

from saferetry._base.secrets import Secret
from saferetry._worker.kafka.cluster import check_login
from saferetry.errors import SafeRetryError

_KEYSTORE = "ssl.keystore.location"
_TLS_FILES = ("ssl.ca.location", "ssl.certificate.location", "ssl.key.location", _KEYSTORE)


def login_probe(settings: Mapping[str, object]) -> Callable[[], bool]:
    """Return a function that logs in with new clients, and says whether that has worked."""
    loaded = _read_tls_files(settings)

    def is_accepted() -> bool:
        renewed = dict(loaded.items() - _read_tls_files(settings).items())
        if _KEYSTORE in renewed:  # librdkafka takes that only from a file
            return False
        original = {name: value for name, value in settings.items() if name not in renewed}
        original |= {name.replace(".location", ".pem"): text for name, text in renewed.items()}
        try:
            if renewed:
                check_login(original)
            check_login(settings)
        except SafeRetryError:
            return False
        return True

    return is_accepted


def _read_tls_files(settings: Mapping[str, object]) -> dict[str, Secret]:
    contents = {}
    for name in settings.keys() & _TLS_FILES:
        with suppress(OSError):  # librdkafka reports a file that it cannot read
            if (path := Path(str(settings[name]))).is_file():
                contents[name] = Secret(path.read_text("latin-1"))
    return contents
