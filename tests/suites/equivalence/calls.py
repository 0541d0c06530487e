"""Every public method of PyMongo's client and collection, with strategies for those that write."""

from copy import deepcopy
from datetime import UTC, datetime
from typing import Any, NamedTuple

import pymongo
from bson import Decimal128, Int64, Regex
from hypothesis import strategies as st


class Call(NamedTuple):
    """A method, such as "collection.insert_one", and its keyword arguments."""

    method: str
    arguments: dict[str, Any]

    @property
    def has_repeatable_reply(self) -> bool:
        """Whether the server answers a resend outside a transaction as it did the first time."""
        if "projection" in self.arguments:
            return False  # the stored image is returned whole, also to PyMongo's own retry
        members = self.arguments.get("requests") or [
            each for each, _ in self.arguments.get("models", ())
        ]
        if len(members) > 1 and not self.arguments["ordered"]:
            return False  # members without effect run again, now after the others
        has_multi = any(model in (pymongo.UpdateMany, pymongo.DeleteMany) for model, _ in members)
        return not has_multi and not self.method.endswith(("update_many", "delete_many"))

    def __call__(self, database: Any) -> Any:
        """Call the method on the database's collection `c` or on its client."""
        owner, name = self.method.split(".")
        arguments = deepcopy(self.arguments)
        if name == "drop_database":
            arguments["name_or_database"] = database.name
        if "requests" in arguments:
            arguments["requests"] = [model(**each) for model, each in arguments["requests"]]
        if "models" in arguments:
            arguments["models"] = [
                model(**each, namespace=f"{database.name}.{collection}")
                for (model, each), collection in arguments["models"]
            ]
        return getattr(database.client if owner == "client" else database.c, name)(**arguments)


def fields(required: dict[str, Any], **optional: Any) -> st.SearchStrategy[dict[str, Any]]:
    """Draw a dictionary with all required keys and some optional ones."""
    return st.fixed_dictionaries(required, optional=optional)


def several(element: st.SearchStrategy[Any]) -> st.SearchStrategy[list[Any]]:
    """Draw the members of a bulk write."""
    return st.lists(element, min_size=1, max_size=5)


# These also occur in commands and replies, where they mean something.
NAMES = st.sampled_from([
    "q", "u", "multi", "limit", "upsert", "upserted", "insert", "update", "delete", "documents",
    "cursor", "ok", "writeErrors", "lsid", "txnNumber", "recoveryToken", "ünï cödé", "0",
])  # fmt: skip
NESTED_NAMES = NAMES | st.sampled_from(["", "a.b", "$price", "_id"])
SCALARS = st.sampled_from([
    0, 1, True, None, -0.0, "", "$n", b"\x00", Int64(1), Decimal128("1.10"), Regex("^a", "i"),
    datetime(2020, 1, 1, tzinfo=UTC),
])  # fmt: skip
VALUES = (
    SCALARS | st.lists(SCALARS, max_size=2) | st.dictionaries(NESTED_NAMES, SCALARS, max_size=2)
)
CONTENT = st.dictionaries(NAMES, VALUES, max_size=3)
IDS = st.integers(0, 7)
FLAG = st.booleans()
DOCUMENT = st.builds(dict.__or__, CONTENT, fields({}, _id=IDS, n=st.integers(0, 2)))
FILTER = st.one_of(
    fields({"_id": IDS}),
    # One equality at most, because an upsert copies several in varying order.
    fields({}, n=st.integers(0, 2), name=st.just({"$in": ["ANN", "bob"]})),
    st.dictionaries(NAMES, st.just({"$exists": False}), max_size=1),
)
# No update fails halfway through its documents: a transaction would undo the first half.
UPDATE = st.one_of(
    fields({"$inc": fields({"n": st.integers(0, 1)})}, **{"$setOnInsert": CONTENT}),
    fields({"$set": CONTENT}),
    fields({"$unset": st.dictionaries(NAMES, st.just(1), max_size=1)}),
    fields({"$push": fields({"tags": SCALARS})}),
    st.sampled_from([[{"$set": {"n": {"$add": [{"$ifNull": ["$n", 0]}, 1]}}}], {"$unknown": {}}]),
)
SORT = st.just({"n": -1, "name": 1})
MATCHING = {
    "collation": st.just({"locale": "en", "strength": 2}),
    "hint": st.just([("$natural", 1)]),
}
ARRAY_UPDATE = st.just(
    {
        "filter": {"tags": {"$type": "array"}},
        "update": {"$set": {"tags.$[tag]": 0}},
        "array_filters": [{"tag": 1}],
    }
)

INSERT = fields({"document": DOCUMENT})
DELETE = fields({"filter": FILTER}, **MATCHING)
REPLACE = fields({"filter": FILTER, "replacement": DOCUMENT, "upsert": FLAG}, **MATCHING)
MODIFY = st.one_of(
    fields({"filter": FILTER, "update": UPDATE, "upsert": FLAG}),
    fields({"filter": FILTER, "update": UPDATE}, upsert=FLAG, **MATCHING),
    ARRAY_UPDATE,
)
SINGLE_MODEL = st.one_of(
    st.tuples(st.just(pymongo.InsertOne), INSERT),
    st.tuples(st.just(pymongo.UpdateOne), MODIFY),
    st.tuples(st.just(pymongo.ReplaceOne), REPLACE),
    st.tuples(st.just(pymongo.DeleteOne), DELETE),
)
ANY_MODEL = st.one_of(
    SINGLE_MODEL,
    st.tuples(st.just(pymongo.UpdateMany), MODIFY),
    st.tuples(st.just(pymongo.DeleteMany), DELETE),
)
MODELS = (SINGLE_MODEL, ANY_MODEL)  # only a bulk of the former is a retryable write

LET = {"let": fields({"unused": st.integers(0, 1)})}
BYPASS = {"bypass_document_validation": FLAG}
RETURNING = {"projection": st.sampled_from([{"n": 1}, {"_id": 0}]), "sort": SORT, **LET}


def with_options(arguments: Any, **options: Any) -> st.SearchStrategy[dict[str, Any]]:
    """Add some of these options, and perhaps a comment."""
    return st.builds(dict.__or__, arguments, fields({}, comment=NAMES, **options))


DOCUMENT_WRITES = {
    "collection.insert_one": with_options(INSERT, **BYPASS),
    "collection.insert_many": with_options(
        fields({"documents": several(DOCUMENT), "ordered": FLAG}), **BYPASS
    ),
    "collection.update_one": with_options(MODIFY, sort=SORT, **LET, **BYPASS),
    "collection.update_many": with_options(MODIFY, **LET, **BYPASS),
    "collection.replace_one": with_options(REPLACE, sort=SORT, **LET, **BYPASS),
    "collection.delete_one": with_options(DELETE, **LET),
    "collection.delete_many": with_options(DELETE, **LET),
    "collection.find_one_and_update": with_options(MODIFY, return_document=FLAG, **RETURNING),
    "collection.find_one_and_replace": with_options(REPLACE, return_document=FLAG, **RETURNING),
    "collection.find_one_and_delete": with_options(DELETE, **RETURNING),
    "collection.bulk_write": with_options(
        fields({"requests": st.one_of(*map(several, MODELS)), "ordered": FLAG}), **LET, **BYPASS
    ),
    "client.bulk_write": with_options(
        fields(
            {
                "models": st.one_of(
                    [several(st.tuples(each, st.sampled_from("cd"))) for each in MODELS]
                ),
                "ordered": FLAG,
                "verbose_results": FLAG,
            }
        ),
        **LET,
        **BYPASS,
    ),
}

OUTPUT = fields({"pipeline": st.sampled_from([[{"$out": "d"}], [{"$merge": "d"}]])})
# A transaction cannot contain these. A handler refuses them or runs them outside of it.
COLLECTION_WRITES = {
    "collection.aggregate": OUTPUT,
    "collection.aggregate_raw_batches": OUTPUT,
    "collection.create_index": fields({"keys": NAMES}, sparse=FLAG),
    "collection.create_indexes": st.just({"indexes": [pymongo.IndexModel("indexed")]}),
    "collection.drop_index": st.just({"index_or_name": "indexed_1"}),
    "collection.drop_indexes": fields({}),
    "collection.rename": fields({"new_name": st.just("d"), "dropTarget": FLAG}),
    "collection.drop": fields({}),
    "client.drop_database": fields({}),
}
ATLAS_ONLY = {
    "collection.create_search_index", "collection.create_search_indexes",
    "collection.drop_search_index", "collection.update_search_index",
}  # fmt: skip
NOT_WRITES = {
    "client.aclose", "client.aconnect", "client.append_metadata", "client.close",
    "client.get_database", "client.get_default_database", "client.list_database_names",
    "client.list_databases", "client.next", "client.server_info", "client.start_session",
    "client.watch", "collection.count_documents", "collection.distinct",
    "collection.estimated_document_count", "collection.find", "collection.find_one",
    "collection.find_raw_batches", "collection.index_information", "collection.list_indexes",
    "collection.list_search_indexes", "collection.next", "collection.options", "collection.watch",
    "collection.with_options", "client.eq_props",
}  # fmt: skip


def sequences(methods: dict[str, Any]) -> st.SearchStrategy[list[Call]]:
    """Draw one call of each method, in any order."""
    calls = [st.builds(Call, st.just(name), arguments) for name, arguments in methods.items()]
    return st.tuples(*calls).flatmap(st.permutations)
