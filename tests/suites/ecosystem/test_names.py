"""A program does the same with and without saferetry, whatever it calls its keywords and fields.

To be quick, one call takes an argument for each name. Results are by name, so a failure shows it.
"""

import contextvars
import inspect
from dataclasses import dataclass
from functools import cached_property, partial

import beanie
import mongoengine
import odmantic
import pydantic
import pytest

from saferetry.errors import KeyReusedError
from saferetry.testing import drain, make_message
from tests.suites.ecosystem.names import suspicious_names
from tests.support import random_name
from tests.support.driving import api, done
from tests.support.service import service, sync_only

__all__ = ["api", "service"]


def names_for(base=object):
    """Return the names that a model's own library leaves to its users."""
    reserved = {"self", "id", "objects", "meta", *dir(base)} if base is not object else set()
    return [name for name in suspicious_names() if name not in reserved]


def with_parameters(*names):
    """Declare a function's keywords one by one, because `**kwargs` would be a single argument."""

    def declare(function):
        parameters = [inspect.Parameter(name, inspect.Parameter.KEYWORD_ONLY) for name in names]
        function.__signature__ = inspect.Signature(parameters)
        return function

    return declare


async def meet_one_conflict(service):
    sell = ({"_id": 1}, {"$inc": {"sold": 1}}, True)
    await done(service.db.stock.find_one())
    if service.runs == 1:
        contextvars.Context().run(service.plain_db.stock.update_one, *sell)
    await done(service.db.stock.update_one(*sell))


def test_the_names_come_from_wrappers_and_probes():
    assert {"function", "self", "topic", "raw_message", "shape", "subscribe"} <= {*names_for()}


@pytest.mark.parametrize("is_declared", [True, False], ids=["parameters", "**kwargs"])
async def test_keywords(service, is_declared):
    keywords = {name: name.upper() for name in names_for()}
    notified = []

    @service.app.after_commit
    def notify(**given):
        notified.append(given)

    async def echo(job, **given):
        notify(**given)
        return given

    async def reject(failure):
        raise failure.exception

    if is_declared:
        with_parameters("job", *keywords)(echo)
    handle = service.once(key="job", on_failure=service.api.function(reject))(echo)
    for _ in range(2):
        assert await done(handle(job="j", **keywords)) == keywords
    await done(drain(service.app))
    assert notified == [keywords]


@sync_only
async def test_keywords_of_methods(service):
    class Shop:
        @service.app.once(key="job")
        def place(self, job, /, **given):
            return given

        @classmethod
        @service.app.once(key="job")
        def create(cls, job, /, **given):
            return given

    keywords = dict.fromkeys(names_for(), 1)
    assert Shop().place("j", **keywords) == Shop.create("j", **keywords) == keywords


@sync_only
@pytest.mark.parametrize(
    "base", [mongoengine.Document, beanie.Document, odmantic.Model], ids=lambda x: x.__module__
)
async def test_fields_of_patched_models(service, base):
    values = dict.fromkeys(set(names_for(base)) - {"revision_id"}, 1)
    if base is mongoengine.Document:
        members = {name: mongoengine.IntField() for name in values}
    else:
        members = {"__annotations__": dict.fromkeys(values, int)}
        members["get_pymongo_collection"] = classmethod(lambda _: None)  # spares `init_beanie`
    model = type(base)(random_name("Model"), (base,), {"__module__": __name__, **members})

    def build(key):
        document = model(**values)
        return {name: getattr(document, name) for name in values}

    assert service.app.once(key="key")(build)("k") == build("k") == values


def plain_class(members):
    return type("Product", (), members)


def data_class(members):
    return dataclass(repr=False, eq=False)(plain_class(members))


def pydantic_class(members):
    return type("Product", (pydantic.BaseModel,), {"__module__": __name__, **members})


MODELS = [
    pytest.param(plain_class, (), id="object"),
    pytest.param(data_class, (), id="dataclass"),
    pytest.param(data_class, None, id="compared dataclass"),
    pytest.param(pydantic_class, None, id="compared Pydantic model"),
]


@sync_only
@pytest.mark.parametrize(("define", "same"), MODELS)
async def test_fields_in_a_rerun(service, define, same):
    names = names_for(pydantic.BaseModel)
    # Some probes ask for several names, so one model has them all.
    fields = {name: [name] for name in names} | {"all_names": names}
    fields["all_but_a_message"] = [name for name in names if name not in ("offset", "raw_message")]
    models = {
        name: define({"__annotations__": dict.fromkeys(own, object), **dict.fromkeys(own)})
        for name, own in fields.items()
    }

    def products():
        created = {name: model() for name, model in models.items()}
        for name, product in created.items():
            setattr(product, fields[name][0], ["book"])
        return created

    @with_parameters("job", *models)
    async def add(job, **given):
        lists = {name: getattr(product, fields[name][0]) for name, product in given.items()}
        for items in lists.values():
            items.append("pen")
        await meet_one_conflict(service)
        return lists

    expected = await add(job="j", **products())
    assert service.once(key="job", same=same)(add)(job="j", **products()) == expected
    assert service.runs == 2


def posts_with_references(define, descriptor, loaded):
    """Return an object for each name, with a reference that notes when it is loaded."""

    def load(name, _post):
        loaded.append(name)

    # Stored keys and fingerprints depend on these. The manual names both exceptions.
    reserved = ("raw_message",) if define is plain_class else ("raw_message", "topic")
    names = [name for name in names_for(pydantic.BaseModel) if name not in reserved]
    return {name: define({name: descriptor(partial(load, name))})() for name in names}


@sync_only
@pytest.mark.parametrize(("define", "same"), MODELS)
async def test_lazy_references_are_loaded_only_by_the_handler(service, define, same):
    loaded = []
    posts = posts_with_references(define, cached_property if same is None else property, loaded)

    @service.once(key="job", same=same)
    @with_parameters("job", *posts)
    async def reply(job, **given):
        await meet_one_conflict(service)

    service.plain_db.stock.insert_one({"_id": 1})
    reply(job="j", **posts)
    assert (service.runs, loaded) == (2, [])


@sync_only
@pytest.mark.parametrize("content", [None, 5, "XL", (2, 3), "a lazy reference"], ids=str)
async def test_fields_beside_a_partly_repeated_batch(service, content):
    loaded = []
    if content == "a lazy reference":
        products = posts_with_references(plain_class, property, loaded)
    else:
        products = {name: plain_class({name: content})() for name in names_for()}

    @service.once(key=None, same=("poll",))
    @with_parameters("poll", *products)
    async def store(poll, **given):
        for message in poll:
            await service.insert(message.offset())

    poll = [make_message({}, offset=offset) for offset in range(2)]
    store(poll=poll[:1], **products)
    store(poll=poll, **products)
    assert (service.stored(), loaded) == ([0, 1], [])


class Table:
    shape = property(lambda _: (2, 5))

    def __len__(self):
        return 2


@sync_only
@pytest.mark.parametrize("rows", [memoryview(b"ab"), Table()], ids=["array", "table"])
async def test_the_shape_of_an_array_still_shows_a_row_for_each_message(service, rows):
    @service.once(key=None, same=("poll",))
    async def store(poll, rows):
        await service.insert(poll[0].offset())

    poll = [make_message({}, offset=offset) for offset in range(2)]
    store(poll[:1], rows)
    with pytest.raises(KeyReusedError, match="'rows' seems to hold data"):
        store(poll, rows)


@sync_only
async def test_a_reference_named_topic_loses_no_update(service):
    class ForumTopic(mongoengine.Document):
        replies = mongoengine.IntField(default=0)

    class ForumPost(mongoengine.Document):
        topic = mongoengine.ReferenceField(ForumTopic)

    @service.once(same=())
    async def reply(key, post):
        post.topic.replies += 1
        if service.runs == 1:
            contextvars.Context().run(ForumTopic.objects.update, inc__replies=1)
        post.topic.save()

    mongoengine.connect(
        service.db.name,
        mongo_client_class=lambda **_: service.client,
        uuidRepresentation="standard",
    )
    try:
        ForumPost(topic=ForumTopic().save()).save()
        reply("k", ForumPost.objects.get())
        assert ForumTopic.objects.get().replies == 2
    finally:
        mongoengine.disconnect()


@sync_only
async def test_what_a_property_named_topic_stores_is_still_in_the_fingerprint(service):
    @dataclass
    class Event:
        region: str

        @property
        def topic(self):
            return vars(self).setdefault("_topic", f"orders.{self.region}")

    @service.once()
    async def handle(key, event):
        return "done"

    as_hashed_by_0_10 = Event("eu")
    assert as_hashed_by_0_10.topic == "orders.eu"
    assert handle("k", as_hashed_by_0_10) == handle("k", Event("eu"))
    assert service.runs == 1
