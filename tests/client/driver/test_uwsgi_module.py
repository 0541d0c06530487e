"""Only uWSGI's own module changes the driver; `suites/ecosystem/test_uwsgi.py` has that one."""

import sys
from types import ModuleType

from saferetry import MongoClient


def test_client_works_beside_an_applications_module_named_uwsgi(mongod, monkeypatch):
    monkeypatch.setitem(sys.modules, "uwsgi", ModuleType("uwsgi"))
    with MongoClient(mongod.uri) as client:
        assert client.admin.command("ping")["ok"]
