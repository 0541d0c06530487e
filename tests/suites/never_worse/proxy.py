"""A cell's own proxy, which injects its fault and counts its sends.

It puts its own address into the server's `hello`. The client therefore discovers and monitors a
replica set as it does in production, and still never gets past the proxy.
"""

import contextlib
import struct
import time
import zlib
from collections import defaultdict

import bson

from saferetry._tools.lab import proxy as demo
from saferetry._tools.lab.frames import Frame, read_frame
from tests.suites.never_worse.faults import Effect, Send
from tests.suites.never_worse.operations import COLLECTION

HEADER = struct.Struct("<iiii")  # messageLength, requestID, responseTo, opCode
OP_COMPRESSED = 2012
OP_MSG = 2013
COMPRESSED_START = HEADER.size + 9  # after the original opcode, the size and the compressor
BODY_PREFIX = bytes(5)  # no flags, and the kind of the section


class CellProxy(demo.Proxy):
    """A context manager that stands between one client and the server.

    Attributes:
        fault: One of `FAULTS`, or None while the cell connects.
        sends: When the cell's statements and its commit have been sent, by name.
    """

    def __init__(self, target_port):
        super().__init__(target_port)
        self.fault = None
        self.sends = defaultdict(list)
        self.has_injected = False
        self.has_gone_down = False

    @property
    def most_sends(self):
        with self._lock:
            return max(map(len, self.sends.values()), default=0)

    @property
    def all_sends(self):
        with self._lock:
            return sum(map(len, self.sends.values()))

    def effect_on(self, request):
        if self.fault is None or request.is_handshake or request.command == "killCursors":
            return None
        name, command = request.command, body_of(request)
        if command[name] != COLLECTION and name not in ("bulkWrite", "commitTransaction"):
            return None
        with self._lock:
            is_first = not self.sends
            self.sends[name].append(time.monotonic())
            effect = self.fault(Send(command, self.sends[name], is_first))
            self.has_injected |= effect is not None
        return effect

    def go_down(self):
        self.arm(mode="refuse_new")
        for link in self._open_links():
            link.shutdown()
        self.has_gone_down = True

    def with_own_address(self, reply):
        """Both ports have five digits, so the lengths in the message stay right."""
        return reply.replace(b"127.0.0.1:%d" % self._target_port, b"127.0.0.1:%d" % self.port)

    def _new_link(self, client):
        return Link(self, client, self._target_port)


class Link(demo._Link):
    def _forward_requests(self):
        with contextlib.suppress(OSError):
            while frame := read_frame(self._client):
                request = uncompressed(frame)
                effect = self._proxy.effect_on(request) or Effect()
                if effect.error:
                    self._reply(reply_to(request.request_id, {"ok": 0, **effect.error}), effect)
                else:
                    self._reply_faults[request.request_id] = effect
                    self._server.sendall(request.data)

    def _forward_replies(self):
        with contextlib.suppress(OSError):
            while reply := read_frame(self._server):
                effect = self._reply_faults.pop(reply.response_to, Effect())
                if effect.added:
                    self._reply(reply_to(reply.response_to, body_of(reply) | effect.added), effect)
                else:
                    self._reply(self._proxy.with_own_address(reply.data), effect)
        self.shutdown()

    def _reply(self, message, effect):
        self._proxy._closing.wait(effect.delay)
        if effect.goes_down:
            self._proxy.go_down()
        elif effect.loses_reply:
            self.shutdown()
        else:
            self._client.sendall(message)


def body_of(frame):
    return next(bson.decode_iter(frame.data[frame._body_start() :]))


def op_msg(request_id, response_to, payload):
    return HEADER.pack(HEADER.size + len(payload), request_id, response_to, OP_MSG) + payload


def reply_to(request_id, body):
    return op_msg(0, request_id, BODY_PREFIX + bson.encode(body))


def uncompressed(request):
    """Return a readable request. The server then does not compress its reply either."""
    if request._op_code != OP_COMPRESSED:
        return request
    payload = zlib.decompress(request.data[COMPRESSED_START:])
    return Frame(op_msg(request.request_id, 0, payload), request.request_id, 0, OP_MSG)
