"""An argument that contains itself is refused for that, because no annotation would help."""

from dataclasses import dataclass

import pytest
from pydantic import BaseModel

from saferetry.errors import ConfigurationError
from saferetry.testing import MockClient
from tests.worker.outbox.releasing import Release


class Folder(BaseModel):
    items: list[Folder] = []


@dataclass
class Team:
    items: list[Team]


@pytest.mark.parametrize("kind", ["after_commit", "timer"])
@pytest.mark.parametrize("parameter", ["value", "value: Type"])
@pytest.mark.parametrize("value_type", [dict, Folder, Team])
def test_the_error_names_the_cycle_and_nothing_is_stored(value_type, parameter, kind):
    release = Release(MockClient(), parameter, kind, names={"Type": value_type})
    value = value_type(items=[])
    items = value["items"] if value_type is dict else value.items
    items.append(value)
    with pytest.raises(ConfigurationError, match=r"'value'.*contains itself.* an ID") as caught:
        release.store("value", value=value)
    assert "nnotat" not in str(caught.value)
    release.store("value", value={"items": [7]} if parameter == "value" else value_type(items=[]))
    release.run()
    assert len(release.received) == 1
