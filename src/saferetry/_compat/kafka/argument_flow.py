"""Reads from a function's compiled code what it does with its first argument.

The compiled code is there wherever the function runs. Its source is missing in a frozen or
byte-compiled application, and out of date once the file has been edited.

What is known about a value is a *path*: a variable's name followed by attributes, such as
`message.value`. The path of a list or tuple is a star followed by that of its first item.

The instructions change with each release of Python, and a misread one gives a wrong answer rather
than an error. Add a release to `KNOWS_INTERPRETER` once this module's tests pass on it.
"""

from __future__ import annotations

import dis
import inspect
import sys
from dataclasses import dataclass, field
from types import CodeType

KNOWS_INTERPRETER = sys.implementation.name == "cpython" and sys.version_info < (3, 16)

ARGUMENT = "<argument>"
ITEM = "<item>"  # any item of the argument
_UNKNOWN = "<unknown>"
_NULL = "<null>"  # the interpreter's placeholder for `self` in a call

_VARIABLE_ACCESS = ("LOAD_FAST", "LOAD_DEREF", "STORE_FAST", "STORE_DEREF")
_CONSTANTS = ("LOAD_CONST", "LOAD_SMALL_INT", "LOAD_COMMON_CONSTANT")
_WITHOUT_RESULT = ("POP_", "JUMP", "STORE_", "DELETE_", "END_", "LIST_", "DICT_")
_WITHOUT_EFFECT = ("PRECALL", "EXTENDED_ARG", "NOP", "NOT_TAKEN", "RESUME", "CALL_INTRINSIC_1")
_NEVER_CONTINUE = ("JUMP_FORWARD", "JUMP_BACKWARD", "RETURN_VALUE", "RETURN_CONST", "RAISE_VARARGS")


@dataclass(slots=True)
class ArgumentFlow:
    """What a function and the functions inside it do on any branch, in terms of paths.

    Attributes:
        calls: each callee with its first positional argument, or None if that is not visible.
        attributes: the attributes that are read.
    """

    calls: list[tuple[str, str | None]] = field(default_factory=list)
    attributes: set[str] = field(default_factory=set)


def flow_of(code: CodeType) -> ArgumentFlow:
    """Follow a function's first argument, which is `ARGUMENT` in the result under any name."""
    variables = {}
    if code.co_argcount:
        variables[code.co_varnames[0]] = ARGUMENT
    elif code.co_flags & inspect.CO_VARARGS:
        variables[code.co_varnames[code.co_kwonlyargcount]] = f"*{ARGUMENT}"
    flow = ArgumentFlow()
    _Reader(code, flow, variables).read()
    return flow


@dataclass(slots=True)
class _State:
    """The paths on the stack, and in the variables that hold something known."""

    stack: list[str]
    variables: dict[str, str]

    def join(self, other: _State | None) -> _State:
        """Return what holds after either of two branches."""
        if other is None:
            return self
        pairs = zip(reversed(self.stack), reversed(other.stack), strict=False)
        stack = [own if own == others else _UNKNOWN for own, others in pairs]
        return _State(stack[::-1], dict(self.variables.items() & other.variables.items()))


class _Reader:
    """Walks through the instructions once, with paths in place of values.

    It understands variables, attributes, items and calls. Any other instruction leaves an unknown
    value, and the interpreter says how it changes the depth of the stack.
    """

    def __init__(self, code: CodeType, flow: ArgumentFlow, variables: dict[str, str]) -> None:
        self._code = code
        self._flow = flow
        self._state = _State([], variables)
        self._keyword_count = 0
        # For an inner function: the latest path of each variable, on whatever branch.
        self._latest = dict(variables)
        self._newest_function: CodeType | None = None
        self._iterables: dict[CodeType | None, str] = {}  # what each comprehension is called with

    def read(self) -> None:
        branches: dict[int, _State] = {}  # by the offset at which they continue
        previous = None
        for instruction in dis.get_instructions(self._code):
            if branch := branches.get(instruction.offset):
                has_ended = previous is not None and previous.opname in _NEVER_CONTINUE
                self._state = branch if has_ended else self._state.join(branch)
            if instruction.opcode in dis.hasjrel:
                target = instruction.argval
                branches[target] = self._state_after_jump(instruction).join(branches.get(target))
            if instruction.opname == "KW_NAMES":
                self._keyword_count = len(self._code.co_consts[instruction.arg or 0])
            elif instruction.opname == "CALL_KW" and previous is not None:
                self._pop()
                self._keyword_count = len(previous.argval)
            if instruction.opname not in (*_WITHOUT_EFFECT, "KW_NAMES"):
                self._execute(instruction)
                previous = instruction
        self._read_inner_functions()

    def _read_inner_functions(self) -> None:
        for inner in self._code.co_consts:
            if isinstance(inner, CodeType):
                variables = {name: self._latest.get(name, name) for name in inner.co_freevars}
                variables[".0"] = self._iterables.get(inner, _UNKNOWN)
                _Reader(inner, self._flow, variables).read()

    def _state_after_jump(self, instruction: dis.Instruction) -> _State:
        effect = dis.stack_effect(instruction.opcode, instruction.arg, jump=True)
        stack = self._state.stack + [_UNKNOWN] * effect
        return _State(stack[:effect] if effect < 0 else stack, dict(self._state.variables))

    def _execute(self, instruction: dis.Instruction) -> None:
        name, operand = instruction.opname, instruction.argval
        effect = dis.stack_effect(instruction.opcode, instruction.arg, jump=False)
        stack = self._state.stack
        if isinstance(operand, CodeType):
            self._newest_function = operand
        if name.startswith(_VARIABLE_ACCESS):
            self._access_variables(name, operand)
        elif name == "PUSH_NULL":
            stack.append(_NULL)
        elif name in _CONSTANTS and type(operand) is int:
            stack.append(str(operand))
        elif name in ("LOAD_ATTR", "LOAD_METHOD"):
            path = f"{self._pop()}.{operand}"
            self._flow.attributes.add(path)
            stack += [path] + [_NULL] * effect
        elif name == "BINARY_SUBSCR" or (name == "BINARY_OP" and instruction.argrepr == "[]"):
            index = self._pop()
            stack.append(_item_of(self._pop(), index))
        elif name in ("CALL", "CALL_KW"):
            if stack and not operand:  # since Python 3.15, a generator gets the iterable itself
                self._iterables.setdefault(self._newest_function, stack[-1])
            positional = self._pop_many(operand)[: operand - self._keyword_count]
            self._call(next(iter(positional), None))
        elif name == "CALL_FUNCTION_EX":
            sequence = self._pop_many(-1 - effect)[0]
            self._call(sequence.removeprefix("*") if sequence.startswith("*") else None)
        else:
            self._execute_other(name, operand, effect)

    def _execute_other(self, name: str, operand: int, effect: int) -> None:
        stack = self._state.stack
        if name == "GET_ITER":  # an iterator has the path of its iterable
            stack += [self._pop()] * (1 + effect)  # it takes two places since Python 3.15
            self._iterables.setdefault(self._newest_function, stack[-1])
        elif name == "FOR_ITER":
            stack.append(ITEM if stack[-1:] == [ARGUMENT] else _UNKNOWN)
        elif name in ("BUILD_LIST", "BUILD_TUPLE") and operand:
            stack.append(f"*{self._pop_many(operand)[0]}")
        elif name.startswith("UNPACK_"):
            first = _item_of(self._pop(), "0")
            stack += [_UNKNOWN] * effect + [first]
        elif name == "SWAP":
            items = self._pop_many(operand)
            items[0], items[-1] = items[-1], items[0]
            stack += items
        else:
            self._pop_many(-effect)
            stack += [_UNKNOWN] * effect
            if effect <= 0 and stack and not name.startswith(_WITHOUT_RESULT):
                stack[-1] = _UNKNOWN

    def _access_variables(self, instruction: str, operand: str | tuple[str, str]) -> None:
        """Load or store a variable, or two, as `STORE_FAST_LOAD_FAST` does since Python 3.13."""
        actions = [word for word in instruction.split("_") if word in ("LOAD", "STORE")]
        names = operand if isinstance(operand, tuple) else (operand,)
        variables = self._state.variables
        for action, name in zip(actions, names, strict=False):
            if action == "LOAD":
                self._state.stack.append(variables.get(name, name))
            else:
                path = self._pop()
                variables[name] = self._latest[name] = name if _UNKNOWN in path else path

    def _call(self, first_argument: str | None) -> None:
        callee = set(self._pop_many(2)) - {_NULL}  # their order depends on the version
        if len(callee) == 1:
            self._flow.calls.append((callee.pop(), first_argument))
        self._keyword_count = 0
        self._state.stack.append(_UNKNOWN)

    def _pop(self) -> str:
        """Pop a path. In an exception handler, nothing is known of the stack."""
        return self._state.stack.pop() if self._state.stack else _UNKNOWN

    def _pop_many(self, count: int) -> list[str]:
        return [self._pop() for _ in range(count)][::-1]


def _item_of(container: str, index: str) -> str:
    if container.startswith("*") and index == "0":
        return container.removeprefix("*")
    return ITEM if container == ARGUMENT and index.lstrip("-").isdigit() else _UNKNOWN
