"""A misspelt option is refused before torch and the images are loaded, and a right one never is.

`python -m tests.cli.test_spelling` writes the table of arguments anew.
"""

import inspect
import json
import subprocess
import sys
from collections import defaultdict

import pytest
from hydra.utils import get_object
from omegaconf import OmegaConf

from lightning_decgan.cli.conf_folder import options_of
from lightning_decgan.gan_trainer.options.parse import parse
from lightning_decgan.gan_trainer.options.spelling import ARGUMENTS, _arguments, check_typed
from lightning_decgan.gan_trainer.runs.folder import leaves
from tests.cli.options import compose

GROUPS = "data", "model", "optim", "lr_schedule", "strategy", "trainer", "callbacks", "experiment"


def arguments_by_section():
    """The sections in which every class that conf/ offers names all its arguments."""
    found, take_anything = defaultdict(set), set()
    for word in (f"{group}={option}" for group in GROUPS for option in options_of(group)):
        for place, target in leaves(OmegaConf.to_container(compose([word]))):
            where, _, key = place.rpartition(".")
            if key == "_target_":
                arguments = _arguments(get_object(target))
                found[where] |= {*arguments}
                if any(each.kind is inspect.Parameter.VAR_KEYWORD for each in arguments.values()):
                    take_anything.add(where)
    return {where: sorted(names) for where, names in sorted(found.items()) if where not in take_anything}


def test_the_table_has_every_argument_of_the_classes_in_conf():
    assert json.loads(ARGUMENTS.read_text()) == arguments_by_section()


SAYS_WHAT_IT_HAS_LOADED = """
import sys
from lightning_decgan.cli.main import main
for word in sys.argv[1:]:
    print(main(["train", "photos", word]), "torch" in sys.modules, "PIL" in sys.modules)
"""


def test_misspellings_are_refused_before_torch_and_the_images_are_loaded(tmp_path):
    hints = {
        "stpes=4": "steps",
        "topology=rign": "ring",
        "loss=hing": "hinge",
        "strategy.round=2": "rounds",
        "model.generator.widht=8": "width",
        "trainer.precison=16": "precision",
        "data.num_worker=2": "num_workers",
        "modle.augment=null": "model",
    }
    (tmp_path / "photos").mkdir()
    command = [sys.executable, "-c", SAYS_WHAT_IT_HAS_LOADED, *hints]
    ended = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=True, timeout=120)
    assert ended.stdout.splitlines() == ["2 False False"] * len(hints)
    assert [line.rpartition("did you mean ")[2] for line in ended.stderr.splitlines()] == [
        f"'{meant}'?" for meant in hints.values()
    ]


@pytest.mark.parametrize(
    "line",
    [
        "+rate=0.1 lr=${rate}",
        "model.generator._target_=mine.Net model.generator.widths=3",
        "--config-dir mine stpes=4 loss=hing",
        "strategy=ddp topology=rign",
        "-m topology=rign seed=1,2",
        "hydra.run.dir=here class_slots=8 channels=1 ~callbacks.fidelity",
    ],
)
def test_what_may_be_meant_is_left_to_the_check_of_the_whole_configuration(line):
    assert check_typed(parse(line.split())) is None


@pytest.mark.parametrize("experiment", options_of("experiment"))
def test_every_experiment_goes_with_every_choice_of_callbacks(experiment):
    callbacks = compose([f"experiment={experiment}", "callbacks=no_scores"]).callbacks
    assert all("_target_" in callback for callback in callbacks.values())


if __name__ == "__main__":
    rows = (f"{json.dumps(where)}: {json.dumps(names)}" for where, names in arguments_by_section().items())
    ARGUMENTS.write_text("{\n" + ",\n".join(rows) + "\n}\n")
