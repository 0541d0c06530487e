"""Puts the findings into pytest's reports, which pytest-xdist passes on to its main process."""

import os
from collections.abc import Generator
from dataclasses import asdict

import pytest

from saferetry._tools.rerun_plugin.findings import Findings
from saferetry._tools.rerun_plugin.handlers import DefinedHandler, defined_handlers, never_rerun
from saferetry._tools.rerun_plugin.report import ran_twice, summary
from saferetry._tools.rerun_plugin.rerunner import Rerunner

_TITLE = "saferetry rerun"
_ATTRIBUTE = "saferetry_findings"  # of a report
_HANDLERS = "saferetry_handlers"  # in the output of a pytest-xdist worker
_BREACHES = pytest.StashKey[list[str]]()  # of a test's latest run


class RerunPlugin:
    """Fails the tests in which a handler breaks a rule, and prints a summary."""

    def __init__(self, config: pytest.Config) -> None:
        self._folder = config.invocation_params.dir
        self._rerunner = Rerunner()
        self._all_findings = Findings()
        self._reruns_in_test: set[tuple[str, str]] = set()
        self._earlier_breaches: list[str] = []
        self._handlers: set[DefinedHandler] = set()

    @pytest.hookimpl(wrapper=True)
    def pytest_runtestloop(self) -> Generator[None, object, object]:
        """Force reruns in all tests and fixtures."""
        with self._rerunner.installed():
            return (yield)

    @pytest.hookimpl(wrapper=True, tryfirst=True)  # outermost, so that it sees the final outcome
    def pytest_runtest_makereport(
        self, item: pytest.Item
    ) -> Generator[None, pytest.TestReport, pytest.TestReport]:
        """Add the findings to the report of a test's setup, call or teardown."""
        report = yield
        if report.when == "setup":
            self._reruns_in_test.clear()
            # If a plugin repeats a failed test, the handler finds its cache filled and seems right.
            self._earlier_breaches = item.stash.get(_BREACHES, [])
            item.stash[_BREACHES] = []
            if report.passed:
                return report  # what the fixtures have shown counts for the test itself
        findings = self._rerunner.take_findings()
        findings.breaches += self._earlier_breaches
        self._earlier_breaches = []
        if report.skipped or hasattr(report, "wasxfail"):
            findings.excused, findings.breaches = findings.breaches, []
        item.stash.setdefault(_BREACHES, []).extend(findings.breaches)
        setattr(report, _ATTRIBUTE, asdict(findings))
        self._reruns_in_test.update(findings.reruns)
        breaches = "\n\n".join(dict.fromkeys(findings.breaches))
        if report.failed and (breaches or self._reruns_in_test):
            self._explain(report, breaches or ran_twice(self._reruns_in_test))
        elif report.passed and breaches:
            report.outcome = "failed"
            report.longrepr = self._with_short_paths(breaches)
        return report

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        """Collect the findings, also those of other processes."""
        self._all_findings.extend(Findings(**getattr(report, _ATTRIBUTE, {})))

    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        """Collect this process's handlers. A pytest-xdist worker passes them on."""
        self._handlers |= defined_handlers()
        if (output := getattr(session.config, "workeroutput", None)) is not None:
            output[_HANDLERS] = list(self._handlers)

    @pytest.hookimpl(optionalhook=True)
    def pytest_testnodedown(self, node: object) -> None:
        """Collect the handlers of a pytest-xdist worker, which has no output if it has crashed."""
        self._handlers.update(getattr(node, "workeroutput", {}).get(_HANDLERS, ()))

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        """Print how many calls ran twice, which handlers did not, and the places to review."""
        missed = never_rerun(self._handlers, self._all_findings.covered)
        text = summary(self._all_findings, missed, is_verbose=terminalreporter.verbosity > 0)
        terminalreporter.section(_TITLE)
        terminalreporter.line(self._with_short_paths(text))

    def _explain(self, report: pytest.TestReport, text: str) -> None:
        text = self._with_short_paths(text)
        # A section of the traceback, unlike one of the report, shows with `--show-capture=no`.
        if add_section := getattr(report.longrepr, "addsection", None):
            add_section(_TITLE, text)
        else:
            report.sections.append((_TITLE, text))

    def _with_short_paths(self, text: str) -> str:
        return text.replace(f"  {self._folder}{os.sep}", "  ")
