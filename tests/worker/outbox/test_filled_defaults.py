"""A default that was changed in place is a value like any other, and an untouched one is not."""

import itertools
from collections import deque
from dataclasses import dataclass, field
from typing import Annotated
from uuid import UUID, uuid4

import pydantic
import pytest
from pydantic import AfterValidator, BaseModel, Field, create_model, field_validator

from saferetry import App
from saferetry.errors import StoredValueError
from saferetry.testing import MockClient
from tests.support.driving import done
from tests.worker.outbox.releasing import Release


class Mail(BaseModel):
    to: str


class Options(BaseModel):
    id: UUID = Field(default_factory=uuid4)
    is_urgent: bool = False
    tags: list[str] = []


@dataclass
class Layout:
    width: int = 80
    fonts: list[str] = field(default_factory=list)


@pydantic.dataclasses.dataclass
class Margins:
    left: int = Field(2, ge=0)


def mail_with(annotation, default, **options):
    return create_model("Mail", __base__=Mail, extra=(annotation, default), **options)


def made_by(factory):
    return Field(default_factory=factory)


def validated(default):
    return Field(default, validate_default=True)


def release(client, model, *kind, **options):
    return Release(client, "mail: Mail", *kind, names={"Mail": model}, **options)


NewMail = mail_with(list[str], [])
# A field's type, its default, and a change in place.
FILLABLE = [
    (list[str], [], "extra.append('a')"),
    (list[str], ["a"], "extra.clear()"),
    (list[str], made_by(list[str]), "extra.append('a')"),
    (list[str], made_by(lambda: ["a"]), "extra[0] = 'b'"),
    (set[str], made_by(set), "extra.add('a')"),
    (deque[str], made_by(deque), "extra.append('a')"),
    (dict[str, int], {"a": 1}, "extra['a'] = 2"),
    (dict[str, list[int]], {"a": []}, "extra['a'].append(1)"),
    (list[float], [float("nan")], "extra.clear()"),
    (Options, made_by(Options), "extra.is_urgent = True"),
    (Options, made_by(Options), "extra.tags.append('a')"),
    (Options, Options(), "extra.is_urgent = True"),
    (Layout, made_by(Layout), "extra.width = 40"),
    (Layout, made_by(Layout), "extra.fonts.append('a')"),
    (list[str], validated(()), "extra.append('a')"),
    (set[int], validated(["1", "1"]), "extra.update([2, 3])"),
]


@pytest.mark.parametrize(("annotation", "default", "change"), FILLABLE)
def test_a_call_with_a_filled_default_waits_for_a_worker_that_has_it(annotation, default, change):
    client, model = MockClient(), mail_with(annotation, default)
    mail = model(to="ann")
    exec(change, {"extra": mail.extra})
    new = release(client, model)
    new.store("mail", mail=mail)
    with pytest.raises(StoredValueError, match="lacks the stored field 'extra'"):
        release(client, Mail).run()
    new.run()
    [received] = new.received
    assert received["mail"].extra == mail.extra
    assert received["mail"].model_dump(exclude_unset=True) == {"to": "ann"}


def or_admin(roles):
    return roles or ["admin"]


@pytest.mark.parametrize(
    "model",
    [
        *(mail_with(annotation, default) for annotation, default, _ in FILLABLE),
        mail_with(list[UUID], made_by(lambda: [uuid4()])),
        mail_with(Margins, made_by(Margins)),
        mail_with(dict[str, str], {"type": "enum"}),
        mail_with(Options, validated({"is_urgent": True})),
        mail_with(list[int], ["1"], __cls_kwargs__={"validate_default": True}),
        mail_with(Annotated[list[str], AfterValidator(or_admin)], validated([])),
        mail_with(
            list[str], validated([]), __validators__={"fill": field_validator("extra")(or_admin)}
        ),
    ],
)
def test_a_field_that_only_has_its_default_can_be_removed(model):
    client = MockClient()
    release(client, model).store("Mail(to='ann')")
    new = release(client, Mail)
    new.run()
    assert new.received == [{"mail": Mail(to="ann")}]


def test_no_factory_of_the_users_runs_again():
    numbers = itertools.count()
    model = mail_with(list[int], made_by(lambda: [next(numbers)]))
    release(MockClient(), model).store("Mail(to='ann')")
    assert next(numbers) == 1


@pytest.mark.both_runners
@pytest.mark.parametrize("kind", ["timer", "after_commit"])
async def test_a_filled_default_is_kept_and_an_untouched_one_dropped_on_a_server(service, kind):
    options = {"is_async": service.api.is_async, "app": service.app.name}
    old, new = (release(service.client, each, kind, **options) for each in (Mail, NewMail))
    mail = NewMail(to="ann")
    await done(new.store("mail", 1, mail=mail))
    await done(old.run())
    mail.extra.append("bob")
    await done(new.store("mail", 2, mail=mail))
    with pytest.raises(StoredValueError, match="waits for a worker that has the field"):
        await done(old.run())
    await done(new.run())
    assert (old.received, new.received) == ([{"mail": Mail(to="ann")}], [{"mail": mail}])


def test_a_results_filled_default_is_not_replaced_by_that_of_a_renamed_field():
    client = MockClient()

    def handler(model):
        @App("shop", client).once(key="key")
        def draft(key) -> list[model]:
            mail = model(to="ann")
            mail.extra.append("bob")
            return [mail]

        return draft

    handler(NewMail)(1)
    with pytest.raises(StoredValueError, match="'copies' would get its default"):
        handler(create_model("Mail", __base__=Mail, copies=(list[str], [])))(1)
