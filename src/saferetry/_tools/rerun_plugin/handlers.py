"""Finds the handlers that exist, but that no test has made to run twice."""

from collections import Counter
from collections.abc import Collection, Iterable

from saferetry._handlers.identity import names

# The app's name, the handler's name, and the qualified name of its function. The types are exact,
# because pytest-xdist can pass on neither a `NamedTuple` nor a name that is a `StrEnum`.
DefinedHandler = tuple[str, str, str]


def defined_handlers() -> set[DefinedHandler]:
    """Return all handlers that this process has defined."""
    return {
        (str(app), str(name), owner.origin)
        for (app, _, name), owners in names._owners.copy().items()
        for owner in owners.copy().values()
    }


def never_rerun(defined: Collection[DefinedHandler], rerun: Iterable[tuple[str, str]]) -> list[str]:
    """Return the names of the other handlers, given the app and the name of each rerun one.

    A function counts once, even if each test registers it with an app of its own. If several
    functions share a name, the result says which one is meant.
    """
    known = {(app, name) for app, name, _ in defined}
    covered = {(app, _without_subclass(app, name, known)) for app, name in rerun}
    functions = {(name, origin) for _, name, origin in defined}
    checked = {(name, origin) for app, name, origin in defined if (app, name) in covered}
    namesakes = Counter(name for name, _ in functions)
    return [
        name if namesakes[name] == 1 else f"{name} ({origin})"
        for name, origin in sorted(functions - checked)
    ]


def _without_subclass(app: str, name: str, known: Collection[tuple[str, str]]) -> str:
    """Remove the class that precedes an inherited method's name. Both may contain dots."""
    while name and (app, name) not in known:
        name = name.partition(".")[2]
    return name
