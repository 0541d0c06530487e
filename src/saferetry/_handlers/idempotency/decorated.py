"""The object that takes a decorated function's place.

It is a proxy, because an ordinary function cannot tell that it was bound to an object. But a proxy
also shows the parts of the bare function, and libraries rebuild callables from such parts: signals
from `__func__`, and cloudpickle from `__code__` and `__closure__`. The result would run without its
key, so these classes make each such route either keep the decorator or raise.
"""

import inspect
from collections.abc import Callable
from functools import partial
from types import CellType
from typing import Any, NoReturn, SupportsIndex

import wrapt

from saferetry._base.objects import module_name_of
from saferetry.errors import ConfigurationError

# wrapt's classes are generic only for type checkers, and only in some versions.
_FunctionWrapper: Any = wrapt.FunctionWrapper
_BoundFunctionWrapper: Any = wrapt.BoundFunctionWrapper


class _UnpicklableClosure(tuple[CellType, ...]):  # noqa: SLOT001 - a tuple's slots cannot hold a name
    """A function's cells, which only a library that sends its bare code would pickle."""

    function_name: str

    def __reduce__(self) -> NoReturn:
        raise ConfigurationError(
            f"{self.function_name} would reach another process without its saferetry decorator. "
            "Define it in an importable module; for a method, move its class there. If it is in "
            "one already, send a plain function of that module that calls it"
        )


def _closure_of(proxy: DecoratedFunction | _DecoratedMethod) -> _UnpicklableClosure:
    closure = _UnpicklableClosure(proxy.__wrapped__.__closure__ or ())
    closure.function_name = proxy.__wrapped__.__qualname__
    return closure


def _describe(proxy: DecoratedFunction | _DecoratedMethod) -> str:
    """Return a `repr`, without that of a method's object, which may show secrets."""
    function = proxy.__wrapped__
    name = getattr(function, "__qualname__", type(function).__qualname__)
    return f"<{module_name_of(function)}.{name}, decorated by saferetry>"


class _DecoratedMethod(_BoundFunctionWrapper):  # type: ignore[misc]  # untyped base
    """A decorated method, which is pickled and copied with its object like any other."""

    __closure__ = property(_closure_of)
    __repr__ = _describe
    # None makes `copy` fall back to `__reduce_ex__`.
    __copy__ = None
    __deepcopy__ = None

    def __init__(self, wrapped: Any, instance: object, *binding: object) -> None:
        if not binding:  # `weakref.WeakMethod` calls `type(method)(method.__func__, instance)`
            parent, owner = wrapped._self_parent, type(instance)
            wrapped = parent.__wrapped__.__get__(instance, owner)
            binding = (parent._self_wrapper, None, parent._self_binding, parent, owner)
        super().__init__(wrapped, instance, *binding)

    @property
    def __func__(self) -> object:
        if not inspect.ismethod(self.__wrapped__):
            raise AttributeError("__func__")
        return self._self_parent._self_unbound

    def __reduce_ex__(self, _protocol: SupportsIndex) -> str | tuple[Any, ...]:
        if self is self._self_parent._self_unbound:
            return str(self.__qualname__)
        owner = self._self_owner if self._self_instance is None else self._self_instance
        return getattr, (owner, _name_in(owner, self._self_parent))


def _name_in(owner: object, function: DecoratedFunction) -> str:
    """Return a method's attribute. After `pay = decorate(_pay)`, `__name__` is the bare one's."""
    for cls in inspect.getmro(owner if isinstance(owner, type) else type(owner)):
        for name, member in vars(cls).copy().items():
            if member is function:
                return name
    return str(function.__name__)


class DecoratedFunction(_FunctionWrapper):  # type: ignore[misc]  # untyped base
    """A decorated function, which is pickled and copied by name like any other."""

    __bound_function_wrapper__ = _DecoratedMethod
    __closure__ = property(_closure_of)
    __repr__ = _describe
    __copy__ = None
    __deepcopy__ = None

    def __init__(self, wrapped: Any, wrapper: Callable[..., Any]) -> None:
        super().__init__(wrapped, wrapper)
        self._self_cache: dict[str, object] = {}  # `setdefault` gives all threads one value

    @property
    def _self_unbound(self) -> object:
        """The `__func__` of its methods, which takes any first argument for `self`.

        It is kept because signals hold it weakly, and compare it by identity. It is made on demand
        because it refers back to this object: that cycle would keep a local function's closure,
        such as a view's request, alive until the garbage collector runs.
        """
        if not self._self_cache:
            self._self_cache.setdefault("unbound", self.__get__(None, object))
        return self._self_cache["unbound"]

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        """Call the handler."""
        if args and isinstance(args[0], type) and hasattr(args[0], self.__wrapped__.__name__):
            # `classmethod` passes the class as a plain argument.
            return self.__get__(args[0], type(args[0]))(*args[1:], **kwargs)
        return super().__call__(*args, **kwargs)

    def __reduce_ex__(self, _protocol: SupportsIndex) -> str:
        return str(self.__wrapped__.__qualname__)


def is_decorated(function: object) -> bool:
    """Return whether this is a decorated function or method, or a plain wrapper around one."""
    if isinstance(function, DecoratedFunction | _DecoratedMethod):
        return True
    if isinstance(function, partial):
        return is_decorated(function.func)
    return inspect.isfunction(function) and is_decorated(vars(function).get("__wrapped__"))
