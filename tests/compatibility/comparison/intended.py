"""The corrections by which the working tree may differ from each release."""

import json
import re

from tests.compatibility.comparison.differences import Intended


def becomes(aspects, pattern):
    """The new observation is text that matches the pattern. Other values are matched as JSON."""

    def check(difference, candidate):
        new = difference.candidate
        text = new if isinstance(new, str) else json.dumps(new)
        return re.fullmatch(aspects, difference.aspect) and re.fullmatch(pattern, text)

    return check


def either(*checks):
    return lambda difference, candidate: any(check(difference, candidate) for check in checks)


def equals_case(last_row):
    """The case now has the observation of the one that differs from it only in its last row."""

    def check(difference, candidate):
        other = f"{difference.case.rpartition(' / ')[0]} / {last_row}"
        return difference.candidate == candidate[other].get(difference.aspect)

    return check


# The handler gets what it would without the disturbance, and the caller keeps its constants.
is_undisturbed = either(
    equals_case("undisturbed"), becomes("left to the caller", r'\[("[^"]*<the \w+>\)"(, )?)+\]')
)


def is_handled(payload):
    """The payload arrives with this description, and the calls end as they do for a plain dict."""

    def check(difference, candidate):
        if difference.aspect in ("outcomes", "failures"):
            *way, _, disturbance = difference.case.split(" / ")
            plain = candidate[" / ".join([*way, "dict", disturbance])]
            return difference.candidate == plain[difference.aspect]
        return {re.sub(r"^\d: ", "", each) for each in difference.candidate} == {payload}

    return check


def is_refused(difference, candidate):
    """The guard refuses the retry, so the write is applied once, or never if it did not arrive."""
    if difference.aspect == "stored" and difference.case.endswith("lost request"):
        return difference.candidate == candidate["client / sync / find / no fault"]["stored"]
    if difference.aspect == "stored":
        return equals_case("no fault")(difference, candidate)
    return difference.candidate == ["raises AutoReconnect", "raises RetryRefusedError"]


def gains_keys(difference, candidate):
    """The handler gets the decoder's own dict, which has all the keys that it got before."""
    as_plain_dict = re.sub(r"^AttributeDict\(", "dict(", difference.candidate)
    return _is_dict_within(difference.released, as_plain_dict)


def is_validated_like_json(difference, candidate):
    """The handler gets what it would without a decoder, apart from further keys of a dict."""
    *_, annotation, _decoder, message = difference.case.split(" / ")
    without_decoder = f"decoding / called with a message / sync / {annotation} / no decoder"
    expected = candidate[f"{without_decoder} / {message}"]["received"]
    return expected == difference.candidate or _is_dict_within(expected, difference.candidate)


def _is_dict_within(smaller, larger):
    return smaller.startswith("dict(") and larger.startswith(smaller.removesuffix(")"))


_DISTURBED = "(rerun|bad neighbour) of a"
_SINCE_0_6 = [
    Intended(
        "A rerun now gets a copy only of what has changed",
        "calls",
        f".* / (constant|sentinel)[^/]* / {_DISTURBED} .*",
        is_undisturbed,
    ),
    Intended(
        "A payload whose `__getattr__` reads from a dict raised",
        "calls",
        ".* / dict with attributes / .*",
        is_handled("AttributeDict('cents': 30)"),
    ),
    Intended(
        "A dict that creates missing attributes",
        "calls",
        ".* / growing dict / .*",
        is_handled("GrowingDict('cents': 30)"),
    ),
]
INTENDED = {
    "0.5": [
        *_SINCE_0_6,
        Intended(
            "A rerun could store a wrong value",
            "calls",
            f"(confluent-kafka|kafka-python|aiokafka) .* / {_DISTURBED} modifier",
            equals_case("undisturbed"),
        ),
        Intended(
            "A Protobuf `Struct` as an argument or a payload raised",
            "calls",
            ".* / Protobuf Struct / .*",
            is_handled('Struct({"cents": 30.0})'),
        ),
        Intended(
            "Release 0.5 dropped the undeclared keys",
            "decoding",
            ".* / (model or .*TypedDict|TypedDict or dataclass) / .*",
            gains_keys,
        ),
        Intended(
            "The guard refuses three more retries",
            "client",
            ".* / (increment many within the filter|push a new document to many) / .*",
            is_refused,
        ),
    ],
    "0.6": [
        *_SINCE_0_6,
        Intended(
            "Release 0.6 could pass a dict instead of your model",
            "decoding",
            ".* / (.*TypedDict.*|constrained list) / .*",
            is_validated_like_json,
        ),
        Intended(
            "The guard refused a harmless retry of a pipeline",
            "client",
            ".* / pipeline that adds and leaves the filter / .*",
            either(
                equals_case("no fault"),
                becomes("outcomes", r".*returns [^,]*, [^,]*"),
                becomes("commands|documents examined", r"\d\d?"),  # those of the retries
            ),
        ),
        Intended(
            "A client's constructor could deadlock",
            "programs",
            "log_handler_with_lazy_client",
            becomes("prints", r'\["logged: 1"\]'),
        ),
    ],
}
