"""The exits of Click and Typer, which are ordinary exceptions."""

from saferetry._base.objects import is_instance


def exit_status_attribute(exc: BaseException) -> str | None:
    """Return the attribute in which an exit has its status, or None for any other exception."""
    is_exit = is_instance(exc, "click.exceptions", "Exit") or is_instance(exc, "typer", "Exit")
    return "exit_code" if is_exit else None
