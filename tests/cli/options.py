"""What there is to choose from in conf/."""

from lightning_decgan.cli.options.conf_folder import config_dir


def options(group: str) -> list[str]:
    """The options of a configuration group, by name."""
    return sorted(path.stem for path in (config_dir() / group).glob("*.yaml"))
