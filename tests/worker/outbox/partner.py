"""A partner's HTTP service on loopback, and the webhook code that obeys its answers."""

import threading
from collections import Counter
from contextlib import contextmanager
from http import HTTPStatus
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from saferetry.errors import ParkCall, PostponeCall
from tests.support import PATIENCE

OK = (HTTPStatus.OK, None)
GONE = (HTTPStatus.GONE, None)


def busy(retry_after):
    return HTTPStatus.TOO_MANY_REQUESTS, retry_after


class Partner:
    """Answers each POST with a status and perhaps a `Retry-After`, and counts the requests.

    Attributes:
        answer: Returns both for a request's name, which is its path without the slash.
        requests: How many requests have had each name.
    """

    def __init__(self, answer):
        self.answer = answer
        self.requests = Counter()
        self.port = 0


@contextmanager
def serving(answer=lambda _name: OK):
    partner = Partner(answer)
    lock = threading.Lock()

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self):
            name = self.path.removeprefix("/")
            with lock:
                partner.requests[name] += 1
                status, retry_after = partner.answer(name)
            self.send_response(status)
            if retry_after is not None:
                self.send_header("Retry-After", retry_after)
            self.end_headers()

        def log_message(self, *_args):
            pass

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        partner.port = server.server_port
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        try:
            yield partner
        finally:
            server.shutdown()
            thread.join()


def post(port, name):
    """Send a webhook, as an after-commit function would."""
    connection = HTTPConnection("127.0.0.1", port, timeout=PATIENCE)
    try:
        connection.request("POST", f"/{name}")
        response = connection.getresponse()
    finally:
        connection.close()
    if response.status == HTTPStatus.GONE:
        raise ParkCall(f"the endpoint of {name} is gone")
    if response.status == HTTPStatus.TOO_MANY_REQUESTS:
        raise PostponeCall(response.headers.get("Retry-After"))
    assert response.status == HTTPStatus.OK
