"""The object that takes the place of a decorated function."""

from __future__ import annotations

from typing import Any, SupportsIndex

import wrapt

# wrapt's classes are generic only for type checkers, and only in some versions.
_FunctionWrapper: Any = wrapt.FunctionWrapper
_BoundFunctionWrapper: Any = wrapt.BoundFunctionWrapper


class _DecoratedMethod(_BoundFunctionWrapper):  # type: ignore[misc]  # untyped base
    """A decorated bound method, which is pickled and copied with its object like any other."""

    # None makes `copy` fall back to `__reduce_ex__`.
    __copy__ = None
    __deepcopy__ = None

    def __reduce_ex__(self, _protocol: SupportsIndex) -> tuple[Any, ...]:
        owner = self._self_owner if self._self_instance is None else self._self_instance
        return getattr, (owner, self.__name__)


class DecoratedFunction(_FunctionWrapper):  # type: ignore[misc]  # untyped base
    """A decorated function, which is pickled and copied by name like any other."""

    __bound_function_wrapper__ = _DecoratedMethod
    __copy__ = None
    __deepcopy__ = None

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        """Call the handler."""
        if args and isinstance(args[0], type) and hasattr(args[0], self.__wrapped__.__name__):
            # From Python 3.13 on, `classmethod` passes the class as a plain argument.
            return self.__get__(args[0], type(args[0]))(*args[1:], **kwargs)
        return super().__call__(*args, **kwargs)

    def __reduce_ex__(self, _protocol: SupportsIndex) -> str:
        return str(self.__wrapped__.__qualname__)
