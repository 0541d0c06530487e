"""Writes the calls that the refusal of a class with two forms of JSON advises.

The user pastes one into a program, so it has to suit every value of the class.
"""

from saferetry._base.objects import is_instance
from saferetry._values.models import is_pydantic_model

# A standard dataclass gets the configuration that an ObjectId needs only from an enclosing type.
_ADAPTER = 'pydantic.TypeAdapter(type(value) | None, config={"arbitrary_types_allowed": True})'


def dump_call(model: object, **options: object) -> str:
    """Return the source of a call whose result can take a model's place, also in a dict."""
    chosen = ", ".join(f"{name}={value}" for name, value in options.items())
    arguments = f'mode="json", {chosen}, fallback=bson.json_util.default'
    if not is_pydantic_model(model):
        return f"{_ADAPTER}.dump_python(value, {arguments})"
    call = f"value.model_dump({arguments})"
    # `publish` would refuse a bare list, and send a bare string without its quotes.
    is_root = is_instance(model, "pydantic.root_model", "RootModel")
    return f"pydantic.RootModel({call})" if is_root else call
