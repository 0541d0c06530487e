"""The corrections by which the working tree may differ from each release.

Each function here returns the one observation that a correction leads to; see `Intended.now`.
"""

from tests.compatibility.comparison.differences import UNCHANGED, Intended


def becomes(aspect, observation):
    return lambda difference, candidate: observation if difference.aspect == aspect else UNCHANGED


def as_undisturbed(difference, candidate):
    """The handler gets what it would without the disturbance, and the caller keeps its constants."""
    undisturbed = _sibling(difference, candidate, "undisturbed")
    if difference.aspect == "left to the caller":
        return undisturbed["received"] * len(difference.released)
    return (
        undisturbed[difference.aspect] if difference.aspect in ("received", "stored") else UNCHANGED
    )


def handled_as(payload):
    """All happens as for a plain dict, but the payload has this description."""

    def expect(difference, candidate):
        disturbance = difference.case.split(" / ")[-1]
        (plain,) = _sibling(difference, candidate, "dict", "undisturbed")["received"]
        observed = _sibling(difference, candidate, "dict", disturbance)[difference.aspect]
        return [each.replace(plain, payload) for each in observed]

    return expect


def refused_retry(difference, candidate):
    """The guard refuses the retry, so the write is applied once, or never if it did not arrive."""
    if difference.aspect == "outcomes":
        return ["raises AutoReconnect", "raises RetryRefusedError"]
    if difference.aspect != "stored":
        return UNCHANGED
    if difference.case.endswith("lost request"):
        return _sibling(difference, candidate, "find", "no fault")["stored"]
    return _sibling(difference, candidate, "no fault")["stored"]


def allowed_retry(difference, candidate):
    """The write is applied once, and its retries go like those of the same write without a pipeline."""
    if difference.aspect == "stored":
        return _sibling(difference, candidate, "no fault")["stored"]
    fault = difference.case.split(" / ")[-1]
    observed = _sibling(difference, candidate, "increment many out of the filter", fault)[
        difference.aspect
    ]
    return observed if difference.aspect == "outcomes" else observed["cost"]


def decoders_own_dict(difference, candidate):
    """Where the handler got a dict, it gets the one that it would with the annotation `dict`."""
    *_, decoder, message = difference.case.split(" / ")
    if not difference.released.startswith("dict("):
        return UNCHANGED
    return _sibling(difference, candidate, "dict", decoder, message)["received"]


def validated_like_json(difference, candidate):
    """The outcome is the model or the error that it is without a decoder. A `TypedDict` stays as it was."""
    *_, annotation, _decoder, message = difference.case.split(" / ")
    without_decoder = f"decoding / called with a message / sync / {annotation} / no decoder"
    expected = candidate[f"{without_decoder} / {message}"]["received"]
    return UNCHANGED if expected.startswith("dict(") else expected


def _sibling(difference, candidate, *last_rows):
    """Return the observations of the case that differs from this one only in its last rows."""
    rows = difference.case.split(" / ")
    return candidate[" / ".join([*rows[: -len(last_rows)], *last_rows])]


_DISTURBED = "(rerun|bad neighbour) of a"
_LOOKUP_BEFORE_EACH_REPEAT = Intended(
    "A loop around a slow `update_many` or `delete_many` left a copy",
    "client",
    ".* / (.* many.*|pipeline .*) / two lost replies",
    becomes("commands", 6),
)
_SINCE_0_15 = []
_SINCE_0_14 = [*_SINCE_0_15]
_SINCE_0_13 = [*_SINCE_0_14]
_SINCE_0_12 = [*_SINCE_0_13]
_SINCE_0_11 = [
    *_SINCE_0_12,
    Intended(
        "A rerun could repeat a change to a model in FastStream's batch",
        "calls",
        f"FastStream poll / async / service with a lock in a model / {_DISTURBED} modifier",
        as_undisturbed,
    ),
    Intended(
        "a rerun forgets a request's cache of session data, but not a flag beside it",
        "programs",
        "cart_cached_on_a_request",
        becomes("prints", ["attribute ['book', 'pen']", "flag []"]),
    ),
]
_SINCE_0_10 = [*_SINCE_0_11]
_SINCE_0_9 = [*_SINCE_0_10]
_SINCE_0_8 = [*_SINCE_0_9]
_SINCE_0_6 = [
    *_SINCE_0_8,
    _LOOKUP_BEFORE_EACH_REPEAT,
    Intended(
        "A rerun now gets a copy only of what has changed",
        "calls",
        f".* / (constant|sentinel)[^/]* / {_DISTURBED} .*",
        as_undisturbed,
    ),
    Intended(
        "A payload whose `__getattr__` reads from a dict raised",
        "calls",
        ".* / dict with attributes / .*",
        handled_as("AttributeDict('cents': 30)"),
    ),
    Intended(
        "A dict that creates missing attributes",
        "calls",
        ".* / growing dict / .*",
        handled_as("GrowingDict('cents': 30)"),
    ),
]
INTENDED = {
    "0.5": [
        *_SINCE_0_6,
        Intended(
            "A rerun could store a wrong value",
            "calls",
            f"(confluent-kafka|kafka-python|aiokafka) .* / {_DISTURBED} modifier",
            as_undisturbed,
        ),
        Intended(
            "A Protobuf `Struct` as an argument or a payload raised",
            "calls",
            ".* / Protobuf Struct / .*",
            handled_as('Struct({"cents": 30.0})'),
        ),
        Intended(
            "Release 0.5 dropped the undeclared keys",
            "decoding",
            ".* / (model or .*TypedDict|TypedDict or dataclass) / .*",
            decoders_own_dict,
        ),
        Intended(
            "The guard refuses three more retries",
            "client",
            ".* / (increment many within the filter|push a new document to many) / .*",
            refused_retry,
        ),
    ],
    "0.6": [
        *_SINCE_0_6,
        Intended(
            "Release 0.6 could pass a dict instead of your model",
            "decoding",
            ".* / (.*TypedDict.*|constrained list) / .*",
            validated_like_json,
        ),
        Intended(
            "Release 0.6 could pass a dict instead of your model",
            "decoding",
            ".* / model in a generic TypedDict / (json.loads|dicts with attributes) / wrapped order",
            becomes("received", "dict('data': Order(id='7', cents=30))"),
        ),
        Intended(
            "The guard refused a harmless retry of a pipeline",
            "client",
            ".* / pipeline that adds and leaves the filter / .*",
            allowed_retry,
        ),
        Intended(
            "A client's constructor could deadlock",
            "programs",
            "log_handler_with_lazy_client",
            becomes("prints", ["logged: 1"]),
        ),
    ],
    "0.7": [
        *_SINCE_0_8,
        _LOOKUP_BEFORE_EACH_REPEAT,
        *(
            Intended(
                "Release 0.7 could apply a handler's change to an argument twice",
                "calls",
                f".* / {payload} / {_DISTURBED} modifier",
                as_undisturbed,
            )
            for payload in ("proxy in a plain class", "cached service in attrs")
        ),
    ],
    "0.8": _SINCE_0_8,
    "0.9": _SINCE_0_9,
    "0.10": _SINCE_0_10,
    "0.11": [
        *_SINCE_0_11,
        Intended(
            "Release 0.11 could lose changes to a Django form",
            "programs",
            "form_beside_a_request",
            becomes("prints", ["new {'name': 'new'}"]),
        ),
    ],
    "0.12": [
        *_SINCE_0_12,
        Intended(
            "Release 0.12 could apply a change to a custom field of Django's user twice",
            "programs",
            "form_for_a_user_with_a_custom_field",
            becomes("prints", ["70"]),
        ),
        Intended(
            "Release 0.12 raised in every call of a handler that closed over an object",
            "programs",
            "closure_over_a_class_without_module",
            lambda difference, candidate: {"prints": ["1"], "crash": None}[difference.aspect],
        ),
    ],
    "0.13": _SINCE_0_13,
    "0.14": _SINCE_0_14,
    "0.15": _SINCE_0_15,
}
