"""The recipe for metrics under Gunicorn, as it is printed."""

import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import httpx
import pytest
from prometheus_client.parser import text_string_to_metric_families

from saferetry._tools.lab.ports import reserve_port
from tests.support import eventually
from tests.support.http_options import HTTP_OPTIONS
from tests.support.manual import BLOCK, ROOT
from tests.support.process import exit_with_parent

pytestmark = pytest.mark.slow  # starts many processes

SERVICE = """
import os
import time
from pathlib import Path

from saferetry import App, MongoClient

client = MongoClient(os.environ["MONGODB_URI"], connect=False)
app = App("shop", client)


@app.once(key="order_id")
def place_order(order_id):
    client.get_default_database().orders.insert_one({"_id": order_id})


@web.post("/orders/<order_id>")
def post_order(order_id):
    # The first request occupies its process until the other process has one too.
    Path(f"{os.getpid()}.serving").touch()
    while len(list(Path().glob("*.serving"))) < 2:
        time.sleep(0.01)
    place_order(order_id)
    return str(os.getpid())
"""


@pytest.fixture(params=["", "--preload"], ids=["default", "preload"])
def http(request, shop, tmp_path):
    """A client of the recipe's server, to which a view with a handler is added."""
    blocks = BLOCK.findall((ROOT / "examples/prometheus/README.md").read_text(encoding="utf-8"))
    (module,) = [text for _, title, text in blocks if title == "web.py"]
    (script,) = [text for _, _, text in blocks if "gunicorn" in text]
    (tmp_path / "web.py").write_text(module + SERVICE, encoding="utf-8")
    address = f"127.0.0.1:{reserve_port()}"
    script = script.replace("127.0.0.1:8000", address).replace("gunicorn", "exec gunicorn")
    variables = {
        "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
        "TMPDIR": str(tmp_path),
        "MONGODB_URI": shop.uri,
        "GUNICORN_CMD_ARGS": f"--timeout 0 --no-control-socket {request.param}",
    }

    def is_serving():
        assert server.poll() is None
        with suppress(httpx.ConnectError):
            return client.get("/metrics").is_success
        return False

    with (
        httpx.Client(base_url=f"http://{address}", **HTTP_OPTIONS) as client,
        subprocess.Popen(
            ["sh", "-c", script],
            cwd=tmp_path,
            env=os.environ | variables,
            preexec_fn=exit_with_parent,  # noqa: PLW1509
        ) as server,
    ):
        try:
            eventually(is_serving)
            yield client
        finally:
            server.terminate()


def test_a_scrape_counts_the_calls_of_both_processes(http):
    with ThreadPoolExecutor(2) as pool:
        replies = list(pool.map(http.post, [f"/orders/{number}" for number in range(21)]))
    assert len({reply.raise_for_status().text for reply in replies}) == 2

    values = {
        (sample.name, sample.labels.get("kind")): sample.value
        for family in text_string_to_metric_families(http.get("/metrics").text)
        for sample in family.samples
    }
    assert values["saferetry_events_total", "done"] == 21
    assert values["saferetry_record_seconds_count", None] == 21
