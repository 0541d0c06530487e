"""Runs the command line in-process."""

from typer.testing import CliRunner

from saferetry._tools.cli.main import app as command_line
from saferetry.errors import SafeRetryError


def run_cli(*arguments, answer=""):
    """Run a `saferetry` command with `answer` on stdin.

    An error that `main` would print is available as the result's `exception`.
    """
    result = CliRunner().invoke(command_line, arguments, answer)
    if result.exception is not None:
        assert isinstance(result.exception, SystemExit | SafeRetryError), result.exception
    return result
