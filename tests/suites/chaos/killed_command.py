"""Runs a `saferetry` command, and kills it once MongoDB has executed a command of some name.

python -m tests.suites.chaos.killed_command delete seek orders:app orders --forget-keys
"""

import os
import signal
import sys

from pymongo import monitoring

from saferetry._tools.cli.main import main


class _Killer(monitoring.CommandListener):
    def __init__(self, name: str) -> None:
        self._name = name

    def started(self, _event: monitoring.CommandStartedEvent) -> None:
        pass

    def succeeded(self, event: monitoring.CommandSucceededEvent) -> None:
        if event.command_name == self._name:
            os.kill(os.getpid(), signal.SIGKILL)

    def failed(self, _event: monitoring.CommandFailedEvent) -> None:
        pass


if __name__ == "__main__":
    monitoring.register(_Killer(sys.argv.pop(1)))
    main()
