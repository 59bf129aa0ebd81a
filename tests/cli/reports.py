"""Reads the page of a report, and changes the runs that it is made from."""

import csv
import json
from html.parser import HTMLParser

from lightning_decgan.cli.pages import number

SCORE = "fidelity/digits_cnn/frechet_distance"


class Page(HTMLParser):
    """The text that a reader sees, and the elements, of a page."""

    def __init__(self, path):
        super().__init__()
        self.elements, self.texts = [], []
        self.feed(path.read_text())
        self.text = " ".join(" ".join(self.texts).split())

    def handle_starttag(self, tag, attributes):
        self.elements.append((tag, dict(attributes)))

    def handle_data(self, data):
        if self.elements and self.elements[-1][0] not in ("style", "script"):
            self.texts.append(data)

    def all(self, tag):
        return [attributes for name, attributes in self.elements if name == tag]

    @property
    def curves(self):
        """What the charts say of their curves to a reader who cannot see them."""
        return " ".join(chart.get("aria-label", "") for chart in self.all("div"))


def course(name, points):
    """The words of `Page.curves` for these steps and values."""
    first, last = (f"{number(value)} at step {step}" for step, value in (points[0], points[-1]))
    return f"{name}: from {first} to {last}."


def column(run, name):
    with (run / "csv" / "metrics.csv").open() as file:
        return [(int(row["step"]) + 1, float(row[name])) for row in csv.DictReader(file) if row[name]]


def change_summary(folder, **fields):
    path = folder / "summary.json"
    path.write_text(json.dumps(json.loads(path.read_text()) | fields))
