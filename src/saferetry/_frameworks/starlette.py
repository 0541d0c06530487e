"""Starlette's requests and responses, which are also FastAPI's."""

from saferetry._base.objects import dict_of, is_instance


def is_request(value: object) -> bool:
    """Return whether a value is a request, whose body is read through its method `stream`."""
    return is_instance(value, "starlette.requests", "Request")


def has_kept_body(request: object) -> bool:
    """Return whether a request has read its whole body, and can deliver it again."""
    return "_body" in dict_of(request)


def is_injected_response(value: object) -> bool:
    """Tell the response that FastAPI passes to an endpoint, without a status, from a real one."""
    is_response = is_instance(value, "starlette.responses", "Response")
    return is_response and dict_of(value).get("status_code") is None
