import pytest

from tests.suites.frameworks.proof import Site


@pytest.fixture
def site(mongod, admin, database_name, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)  # the frameworks keep their state in the working directory
    return Site(mongod, admin[database_name], tmp_path)
