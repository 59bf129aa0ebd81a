"""What there is to choose from in conf/, and what becomes of a command line."""

from pathlib import Path

import hydra

from lightning_decgan.cli.conf_folder import config_dir
from lightning_decgan.gan_trainer.options.parse import parse
from lightning_decgan.gan_trainer.settle import prepare, settle


def options(group: str) -> list[str]:
    """The options of a configuration group, by name."""
    return sorted(path.stem for path in (config_dir() / group).glob("*.yaml"))


def told(words, offer=None) -> str:
    """What `decgan train WORDS` says about its folder and the recipe."""
    return prepare(parse(words), offer).told


def settled(words, run_dir="outputs", offer=None):
    """The configuration that `decgan train WORDS` builds."""
    request = prepare(parse(words), offer)
    return settle(_composed(request, run_dir), request).config


def compose(words=(), run_dir="outputs"):
    """The configuration that Hydra composes for `decgan train WORDS`, before it is settled."""
    return _composed(prepare(parse(words)), run_dir)


def _composed(request, run_dir):
    with hydra.initialize_config_dir(version_base="1.3", config_dir=str(config_dir())):
        config = hydra.compose(request.config_name, request.overrides)
    config.run_dir = str(Path(run_dir).absolute())
    return config
