"""Gives a public class the name of the module that users import it from."""

from collections.abc import Callable


def exported_from[C: type](module: str) -> Callable[[C], C]:
    """Return a class decorator that sets `__module__`, so that pickles name no private module.

    A pickle then survives a move of the class. The price is that `inspect.getsource` finds only the
    methods, and that the class's own annotations must not be strings, which Python would look up in
    the public module.
    """

    def decorate(cls: C) -> C:
        cls.__module__ = module
        return cls

    return decorate
