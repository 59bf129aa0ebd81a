"""Ends a run of the tests with its slowest files. In CI, a skip for a reason that is not listed here fails the run."""

from collections import Counter

import pytest

EXPECTED_SKIPS = (
    "needs a CUDA GPU",
    "needs IPv6",
    "this torch has no TorchScript",  # `make test-old-torch` runs these
    "needs the repository's history",
    "all tests skipped by +SKIP option",  # these doctests would download weights or data
    "could not import 'wandb'",
    "could not import 'mlflow'",
)
SHOWN_FILES = 15


class Summary:
    """A plugin for pytest."""

    def __init__(self, is_strict):
        self._is_strict = is_strict
        self._seconds = Counter()
        self._unexpected_skips = {}

    def pytest_runtest_logreport(self, report):
        self._seconds[report.nodeid.partition("::")[0]] += report.duration
        self._note_skip(report)

    def pytest_collectreport(self, report):
        self._note_skip(report)

    def _note_skip(self, report):
        if self._is_strict and report.skipped:
            _, _, reason = report.longrepr
            if not any(expected in reason for expected in EXPECTED_SKIPS):
                self._unexpected_skips[report.nodeid] = reason

    def pytest_sessionfinish(self, session):
        if self._unexpected_skips:
            session.exitstatus = pytest.ExitCode.TESTS_FAILED

    def pytest_terminal_summary(self, terminalreporter):
        if len(self._seconds) > 1:
            terminalreporter.section("slowest files")
            for file, seconds in self._seconds.most_common(SHOWN_FILES):
                terminalreporter.line(f"{seconds:6.1f} s  {file}")
        for test, reason in self._unexpected_skips.items():
            terminalreporter.line(f"FAILED {test}: tests/summary.py does not list this skip. {reason}", red=True)
