"""Concurrent uploads of one user, under real web servers."""

import os
import random
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path

import httpx
import pytest

from saferetry._tools.lab.ports import reserve_port
from tests.support import eventually
from tests.support.http_options import HTTP_OPTIONS
from tests.support.process import exit_with_parent

pytestmark = pytest.mark.slice

APPS = "tests.handlers.reset.inputs.web_apps"
GUNICORN = "gunicorn --timeout 0 --no-control-socket --bind 127.0.0.1:{port}"
UVICORN = "uvicorn --host 127.0.0.1 --port {port} --log-level warning --factory"
SERVERS = {
    "Flask under gunicorn": f"{GUNICORN} --threads 3 {APPS}:flask_app()",
    "Flask under uvicorn": f"{UVICORN} --interface wsgi {APPS}:flask_app",
    "Django under gunicorn": f"{GUNICORN} --threads 3 {APPS}:django_wsgi_app()",
    "Django under uvicorn": f"{UVICORN} {APPS}:django_asgi_app",
    "FastAPI under gunicorn": f"{GUNICORN} --worker-class asgi {APPS}:fastapi_app()",
    "FastAPI under uvicorn": f"{UVICORN} {APPS}:fastapi_app",
}
CONTENT = random.Random(1).randbytes(2_000_000)


@contextmanager
def serving(command, uri):
    port = reserve_port()

    def is_listening():
        with suppress(OSError), socket.create_connection(("127.0.0.1", port)):
            return True
        return False

    with subprocess.Popen(
        [sys.executable, "-m", *command.format(port=port).split()],
        cwd=Path(__file__).parents[4],
        env=os.environ | {"UPLOADS_URI": uri},
        preexec_fn=exit_with_parent,  # noqa: PLW1509
    ) as server:
        try:
            eventually(is_listening)
            yield f"http://127.0.0.1:{port}"
        finally:
            server.terminate()


@pytest.mark.parametrize("server", SERVERS)
def test_concurrent_requests_store_their_input_whole_or_not_at_all(
    server, mongod, admin, database_name
):
    db = admin[database_name]
    db.quotas.insert_one({"_id": "user", "files": 0})
    db.create_collection("files")
    uri = f"mongodb://127.0.0.1:{mongod.port}/{database_name}?directConnection=true"

    def post(url, form, count):
        """Return how many requests have succeeded, and how many attempts they all took."""
        body = {"files": {"file": ("a.pdf", CONTENT)}} if form == "upload" else {"content": CONTENT}
        keys = [f"{form}-{number}" for number in range(count)]
        with httpx.Client(**HTTP_OPTIONS) as http, ThreadPoolExecutor(3) as pool:
            statuses = list(
                pool.map(lambda k: http.post(f"{url}/{form}/{k}", **body).status_code, keys)
            )
        stored = {each["_id"]: each["content"] == CONTENT for each in db.files.find()}
        assert set(statuses) <= {200, 409}
        assert stored == {
            k: True for k, status in zip(keys, statuses, strict=True) if status == 200
        }
        db.files.delete_many({})
        attempts = db.attempts.delete_many({}).deleted_count
        print(f"{server}, {form}: {len(stored)} of {count} stored in {attempts} attempts")
        assert attempts > count
        return len(stored)

    with serving(SERVERS[server], uri) as url:
        assert post(url, "upload", 24) == 24
        assert post(url, "body", 6) == 6
        assert post(url, "stream", 6) > 0
