"""A digest of a timer's key function, which shows whether a deployment has changed it.

It covers the names, constants and operators that the function uses, in their order, whether it
builds a tuple or an f-string, and the plain values that are bound to it. It leaves out what can
differ although the function does not: the other instructions, above all jumps, which depend on
Python's version, the layout, and the function's own name and place. It also leaves out the global
variables and the functions that it calls, which may belong to a library.
"""

import dis
import hashlib
import inspect
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from operator import attrgetter, itemgetter, methodcaller
from types import BuiltinFunctionType, CodeType, FunctionType, MethodType

_DIGEST_LENGTH = 16
_LOADS_CONSTANT = ("LOAD_CONST", "LOAD_SMALL_INT")
_BUILDS_KEY = {"BUILD_TUPLE": "()", "BUILD_STRING": 'f""'}
_COMMON_CONSTANTS = ("", -1)  # Python 3.15 loads these with another instruction, unlike 3.14


def digest_of(key: Callable[..., object]) -> str:
    """Return the digest. It is stored, so it must stay the same in later releases."""
    # Only a word's last use counts, because the compiler may copy the end into earlier branches.
    words = dict.fromkeys(reversed([*_words_of_callable(key)]))
    return hashlib.sha256(ascii([*words]).encode()).hexdigest()[:_DIGEST_LENGTH]


def _words_of_callable(key: Callable[..., object]) -> Iterator[str]:
    match key := inspect.unwrap(key):
        case FunctionType():
            yield from _words_of_code(key.__code__)
            yield from _words_of_value(key.__defaults__)
            yield from _words_of_value(tuple((key.__kwdefaults__ or {}).values()))
            for cell in key.__closure__ or ():
                with suppress(ValueError):  # the variable is not assigned yet
                    yield from _words_of_value(cell.cell_contents)
        case MethodType():
            yield from _words_of_callable(key.__func__)
        case partial():
            yield from _words_of_callable(key.func)
            yield from _words_of_value((*key.args, *key.keywords.items()))
        case attrgetter() | itemgetter() | methodcaller():
            yield repr(key)
        case type():
            yield key.__name__
        case BuiltinFunctionType():
            yield key.__name__
            yield from _words_of_value(key.__self__)  # such as the text of `"{}".format`
        case _ if isinstance(call := type(key).__call__, FunctionType):
            yield from _words_of_callable(call)


def _words_of_code(code: CodeType) -> Iterator[str]:
    parameters = code.co_varnames[: code.co_argcount + code.co_kwonlyargcount]
    for instruction in dis.get_instructions(code):
        operand = instruction.argval
        if instruction.opname in _LOADS_CONSTANT:
            yield from _words_of_value(operand)
        elif instruction.opcode in dis.hasname or instruction.opname == "LOAD_DEREF":
            yield operand
        elif instruction.opname == "BINARY_OP":
            yield instruction.argrepr
        elif instruction.opname in _BUILDS_KEY:
            yield _BUILDS_KEY[instruction.opname]
        elif "LOAD_FAST" in instruction.opname:  # one instruction can load two variables
            names = operand if isinstance(operand, tuple) else [operand]
            yield from (name for name in names if name in parameters)


def _words_of_value(value: object) -> Iterator[str]:
    if type(value) in (str, bytes, int, float, slice) and value not in _COMMON_CONSTANTS:
        yield repr(value)
    elif type(value) is tuple:
        for item in value:
            yield from _words_of_value(item)
    elif type(value) is CodeType:
        yield from _words_of_code(value)
