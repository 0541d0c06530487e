"""Input that an attempt uses up, and that no copy can bring back: files, streams and iterators.

What an attempt has read is rewound. If that is impossible, reading it again is an error.

A stream raises that error only when the rerun reads it, because its owner may have kept the data,
as a request keeps its JSON. The steps of an iterator cannot be intercepted, so a used one refuses
the whole rerun.

An upload that the view has begun to read is not rewound, because its reader may have read ahead.
If an attempt has moved it, the rerun must seek, as `ZipFile` and Django's `chunks` do.
"""

import io
import itertools
from collections.abc import Callable, Collection, Mapping
from contextlib import ExitStack, suppress
from typing import Any, NoReturn

from saferetry._base.objects import dict_of
from saferetry._client.driver.binding import AmbientTransaction, current_transaction
from saferetry._engine.transaction.base import Transaction
from saferetry._frameworks import flask, starlette
from saferetry._handlers.reset.input_progress import (
    Start,
    has_advanced,
    has_been_read,
    parts_of,
    progress_of,
)
from saferetry._handlers.reset.input_search import (
    Found,
    Role,
    is_begun_upload,
    is_built_in,
    is_closed,
    is_file,
    is_input,
    is_named_temporary_file,
    is_seekable,
    is_streamed_response,
    position_of,
    role_of,
    search,
)
from saferetry.errors import TransactionUsageError

_CALLING_ITERATOR = type(iter(int, 0))  # its copy would call the same function
_READS = (
    *("read", "read1", "readall", "readinto", "readinto1", "readline", "readlines", "peek"),
    *("__iter__", "__next__", "stream", "read_chunked"),  # the last two are urllib3's
)
_READS_AHEAD = ("read1",)  # how a `TextIOWrapper` fills its buffer
# On a closed file these raise `ValueError`, which a handler would take for bad data.
_USES = (*_READS, "__enter__", "readable", "seekable", "seek", "tell")

_FOR_HELPER = "If it is not the handler's input, create it inside the handler"
_FOR_UPLOAD = (
    "If the view has opened this upload as an image or with a PDF reader, you can instead pass "
    "that object as an argument, and leave it out of same=(...)"
)

_in_flight: set[Inputs] = set()


class Inputs:
    """The files and iterators of one call, through all its attempts.

    Args:
        origin: the handler, for messages.

    Attributes:
        not_to_copy: the objects, by `id`, whose copy would read or share their input.
        awaiting_seek: the uploads, by `id`, in which the running attempt has yet to seek.
    """

    def __init__(self, origin: str) -> None:
        self.not_to_copy: dict[int, object] = {}
        self.awaiting_seek: dict[int, object] = {}
        self._origin = origin
        self._attempts_transaction: AmbientTransaction | None = None
        # The other dicts and sets are by `id` too. These describe the running attempt.
        self._roots: dict[int, object] = {}
        self._starts: dict[int, Start] = {}
        self._known: dict[int, object] = {}
        self._streamed: dict[int, object] = {}
        self._blocks = ExitStack()
        # These last for the whole call.
        self._spent: dict[int, object] = {}
        self._known_earlier: dict[int, object] = {}
        self._postponed: list[Start] = []
        self._read_up_to: dict[int, int | None] = {}  # before a postponed file was rewound
        self._shared: set[int] = set()
        self._begun: dict[int, tuple[object, int | None]] = {}  # with a position, unless at its end
        self._wrappers: dict[int, object] = {}  # by the `id` of their files
        self._adapted: dict[int, object] = {}
        self._adapters = ExitStack()

    def watch(
        self,
        arguments: Collection[object],
        requests: Collection[object] = (),
        *,
        needs_iterators: bool = True,
    ) -> None:
        """Note the state of an attempt's input. Call this in the attempt's context.

        Args:
            arguments: what the attempt is about to get.
            requests: what `requests_of` returns.
            needs_iterators: whether the attempt may be expected to use the arguments' iterators.

        Raises:
            TransactionUsageError: an earlier attempt has used one of their iterators.
        """
        self._attempts_transaction = current_transaction.get()
        self._known |= {id(each): each for each in flask.streams_of_forms([*arguments, *requests])}
        passed = search(self._new_roots(arguments))
        implied = (each._replace(is_passed=False) for each in search(self._new_roots(requests)))
        for found in itertools.chain(passed, implied):
            value = found.value
            if id(value) in self._known:
                continue
            self._known[id(value)] = value
            if role_of(value) is Role.OTHER:
                self._adapt(value)
            elif id(value) in self._begun:
                if needs_iterators:
                    self._require_seek(value)
            elif self._is_spent(value):
                if _can_intercept(found):
                    self._block(value)
                elif needs_iterators:
                    self._refuse(value)
            else:
                self._start(found)
        if self._starts:
            self._note_shared_files()

    def check_seeks(self) -> None:
        """Refuse a rerun that has ended without going back in a used upload.

        A reader that an earlier attempt has exhausted yields nothing, without touching its file.
        """
        for upload in self.awaiting_seek.copy().values():
            self._refuse(upload)

    def rewind(self) -> None:
        """Undo the reading of an attempt that was rolled back, or note that it cannot be undone.

        A partly read file in an ordinary object is left to `prepare_rerun`. Its holder may have
        read ahead, as a `TarFile` does, and the caller may go on with it after a failed call.
        """
        self._blocks.close()
        used: list[tuple[object, int | None]] = []
        for address, start in self._starts.items():
            if address in self._read_up_to.keys() - self._shared and not has_advanced(start):
                _seek(start.found.value, self._read_up_to[address])  # its holder has not gone back
            if address not in self._shared and has_advanced(start):
                if start.position and not start.found.is_data and is_seekable(start.found.value):
                    self._postponed.append(start)
                else:
                    used.append((start.found.value, start.position))
        # A request opens its stream and its uploads when the handler first asks for them.
        used += [
            (found.value, 0)
            for found in search(self._roots.values())
            if found.is_http and id(found.value) not in self._known and has_been_read(found.value)
        ]
        self._spent |= {id(value): value for value, start in used if not _seek(value, start)}
        self._spent |= self._streamed
        self._known_earlier |= self._known
        self._forget_attempt()

    def prepare_rerun(self) -> None:
        """Rewind all input, including the files that move only for a rerun."""
        self.rewind()
        while self._postponed:
            start = self._postponed.pop()
            self._read_up_to[id(start.found.value)] = position_of(start.found.value)
            if not _seek(start.found.value, start.position):
                self._spent[id(start.found.value)] = start.found.value

    def rule_out_rerun(self) -> None:
        """Leave the files that move only for a rerun where the failed attempt has left them."""
        self._postponed.clear()
        self._read_up_to.clear()

    def release(self) -> None:
        """End the call, and leave its input as usable as it would be without saferetry."""
        self._blocks.close()
        self._adapters.close()
        self._adapted = {}
        self._forget_attempt()

    def _new_roots(self, roots: Collection[object]) -> list[object]:
        new = {id(root): root for root in roots if id(root) not in self._roots}
        self._roots |= new
        return list(new.values())

    def _start(self, found: Found) -> None:
        source = found.value
        if is_begun_upload(found):
            self._begun[id(source)] = (source, position_of(source) if is_input(found) else None)
            return
        if not is_input(found):
            return
        self._starts[id(source)] = Start(found, position_of(source), progress_of(source))
        if any(type(part) is _CALLING_ITERATOR for part in parts_of(source)):
            self.not_to_copy[id(source)] = source

    def _forget_attempt(self) -> None:
        _in_flight.discard(self)
        self._roots, self._starts, self._known, self._streamed = {}, {}, {}, {}

    def _is_spent(self, source: object) -> bool:
        if id(source) in self._spent:
            return True
        # The rerun's copy of a spent stream may read from the same socket.
        is_new = id(source) not in self._known_earlier
        may_be_copy = is_new and type(source) in map(type, self._spent.values())
        return may_be_copy and is_file(source) and not is_seekable(source)

    def _note_shared_files(self) -> None:
        """Leave a file alone if it was in use already, and a concurrent call has it too.

        That is a service's file, or the one that a loop is reading to feed those calls.
        """
        _in_flight.add(self)
        for other in _in_flight.copy():
            transactions = {self._attempts_transaction, other._attempts_transaction}
            if len(transactions) == 1 or None in transactions:
                continue
            for address, start in other._starts.copy().items():
                own = self._starts.get(address)
                if own and own.position != 0 and is_file(start.found.value):
                    self._shared.add(address)
                    other._shared.add(address)

    def _refuse(self, source: object) -> NoReturn:
        alternative = _FOR_UPLOAD if id(source) in self._begun else _FOR_HELPER
        error = TransactionUsageError(
            f"{self._origin} must run again, but an earlier attempt may have read from its "
            f"{type(source).__name__}, which cannot be rewound. Nothing was committed. Read that "
            f"input before the call, and pass bytes or a list. {alternative}"
        )
        transaction = self._attempts_transaction or current_transaction.get()
        if isinstance(transaction, Transaction):
            transaction.lifecycle.doom(error, retry=False)  # even if the handler catches it
        raise error

    def _require_seek(self, upload: object) -> None:
        """Keep a rerun from going on in an upload that the view had begun to read."""
        _, start = self._begun[id(upload)]
        if start is not None and position_of(upload) != start:
            self.awaiting_seek[id(upload)] = upload
            self._block(upload).callback(self.awaiting_seek.pop, id(upload), None)
        elif is_seekable(upload) and not isinstance(upload, io.TextIOBase):
            self._block(upload, _READS_AHEAD)  # an attempt may have had rows from that buffer

    def _block(self, stream: Any, reads: Collection[str] = _READS) -> ExitStack:
        """Refuse the attempt's reading of a spent stream, unless it first seeks by itself.

        Returns:
            What is closed when the block ends.
        """
        undo = self._blocks.enter_context(ExitStack())
        closed = is_closed(stream)
        # A loop over a built-in text file calls none of its methods, but those of its buffer.
        target = stream.buffer if isinstance(stream, io.TextIOWrapper) and not closed else stream

        def refuse(*_args: object, **_kwargs: object) -> NoReturn:
            self._refuse(stream)

        def seek(*args: object, **kwargs: object) -> object:
            position = real_seek(*args, **kwargs)
            undo.close()
            return position

        real_seek: Any = getattr(target, "seek", None)
        kind = type(target)
        methods: dict[str, Callable[..., object]] = {"seek": seek}
        methods |= dict.fromkeys(_USES if closed else reads, refuse)
        methods = {name: methods[name] for name in methods if callable(getattr(kind, name, None))}
        if id(stream) in self._begun and id(stream) in self._wrappers:
            _override(self._wrappers[id(stream)], methods, undo)  # it caches its file's methods
            return undo
        try:  # Python looks for special methods in the class alone
            members = {name: staticmethod(each) for name, each in methods.items()}
            target.__class__ = type(kind.__name__, (kind,), {"__slots__": (), **members})
            undo.callback(setattr, target, "__class__", kind)
        except Exception:  # noqa: BLE001 - it is a built-in class, or allows no subclass
            _override(target, methods, undo)
        return undo

    def _adapt(self, value: Any) -> None:
        """Cover the objects whose input is read through their methods, and not from a stream."""
        if id(value) in self._adapted:
            return
        self._adapted[id(value)] = value
        if is_streamed_response(value):
            self.not_to_copy[id(value)] = value
            _download_when_iterated(value, self._adapters)
        elif is_named_temporary_file(value):
            self._wrappers[id(value.file)] = value
        else:
            self._watch_stream_method(value)

    def _watch_stream_method(self, request: Any) -> None:
        """Such a request shows no sign of a body that was read in part."""
        real_stream = request.stream

        def stream() -> object:
            if self._adapted and not starlette.has_kept_body(request):
                if id(request) in self._spent:
                    self._refuse(request)
                self._streamed[id(request)] = request
            return real_stream()

        _override(request, {"stream": stream}, self._adapters)


def _seek(file: Any, position: int | None) -> bool:
    """Rewind a file, and return whether that has worked."""
    with suppress(Exception):
        if position is not None:
            file.seek(position)
            return position_of(file) == position
    return False


def _can_intercept(found: Found) -> bool:
    """Return whether a spent source can wait with its error until the handler reads it."""
    source = found.value
    if not is_file(source):
        return False
    if not (found.is_data and is_built_in(source)):
        return True
    # `for` and `with` bypass a built-in file's methods, but this one may be a lookup file.
    return isinstance(source, io.TextIOWrapper) and is_seekable(source)


def _override(owner: object, methods: Mapping[str, Callable[..., object]], undo: ExitStack) -> None:
    """Give one object other methods, until `undo` is closed."""
    attributes = dict_of(owner)
    undo.callback(
        attributes.update, {name: attributes[name] for name in attributes.keys() & methods}
    )
    for name, method in methods.items():
        attributes[name] = method
        undo.callback(attributes.pop, name, None)


def _download_when_iterated(response: Any, undo: ExitStack) -> None:
    """Let `iter_content` and `iter_lines` keep the body, so that a rerun can iterate again."""

    def iter_content(*args: Any, **kwargs: Any) -> object:
        dict_of(response).pop("iter_content", None)
        _ = response.content
        return response.iter_content(*args, **kwargs)

    _override(response, {"iter_content": iter_content}, undo)
