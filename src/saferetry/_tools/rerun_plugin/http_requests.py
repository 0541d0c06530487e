"""Notices the requests of `requests` and httpx, without importing either library.

A request is noticed when it is built. The methods that send it are no place for a patch, because
tests replace and restore them at any time: requests-mock, for one, bypasses `Session.send`.
"""

import functools
import sys
from collections.abc import Callable

# The module, the class, and the method after which a request is complete.
_BUILDERS = (
    ("requests.models", "PreparedRequest", "prepare"),
    ("httpx", "Request", "__init__"),
    ("httpx2", "Request", "__init__"),
)
_SAFE_METHODS = frozenset({"GET", "HEAD", "OPTIONS", "TRACE"})  # RFC 9110, section 9.2.1


class RequestWatch:
    """Calls a function with the HTTP method of each request that may change something."""

    def __init__(self, on_request: Callable[[str], None]) -> None:
        self._on_request = on_request
        self._originals: dict[tuple[type, str], Callable[..., object]] = {}

    def connect_if_imported(self) -> None:
        """Patch each library once the application has imported it, which it may do at any time."""
        for module, class_name, name in _BUILDERS:
            owner = getattr(sys.modules.get(module), class_name, None)
            if not (isinstance(owner, type) and name in vars(owner)):
                continue  # it is not imported, or a test has put a stub in its place
            if (owner, name) not in self._originals:
                original = self._originals[owner, name] = getattr(owner, name)
                setattr(owner, name, self._watched(original))

    def close(self) -> None:
        """Remove the patches."""
        while self._originals:
            (owner, name), original = self._originals.popitem()
            setattr(owner, name, original)

    def _watched(self, build: Callable[..., object]) -> Callable[..., object]:
        @functools.wraps(build)
        def build_and_report(request: object, /, *args: object, **kwargs: object) -> object:
            result = build(request, *args, **kwargs)
            method = getattr(request, "method", None)
            # Anything but a word could be a misplaced URL, which may hold a secret.
            if isinstance(method, str) and method.isalpha() and method not in _SAFE_METHODS:
                self._on_request(method)
            return result

        return build_and_report
