"""Collects one worker's log."""

import logging

from tests.simulation import kernel


def simulated_process():
    return getattr(kernel.getcurrent(), "process", None)


class Lines(logging.Handler):
    """The log of the worker that makes it. Simulated workers share their loggers."""

    def __init__(self):
        super().__init__()
        self.text, self._process = "", simulated_process()
        logging.getLogger("lightning_decgan").addHandler(self)
        logging.getLogger("lightning_decgan").setLevel(logging.INFO)

    def emit(self, record):
        if simulated_process() is self._process:
            self.text += record.getMessage() + "\n"
