"""From what was typed after `decgan train` to a configuration: the files of conf/, and the options of earlier runs."""

from __future__ import annotations

import itertools
import os
import re
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from hydra import compose as hydra_compose
from hydra import initialize_config_dir
from hydra.core.config_store import ConfigStore
from omegaconf import DictConfig, OmegaConf

from lightning_decgan.cli.arguments import UsageError
from lightning_decgan.cli.options.advice import Advice
from lightning_decgan.cli.options.conf_folder import config_dir
from lightning_decgan.cli.options.own_images import with_recipe
from lightning_decgan.cli.options.words import FOLDER_FLAGS, config_flags, is_flag, options_in, own_folders, plain_words
from lightning_decgan.cli.run_folder.migration import read_options
from lightning_decgan.cli.run_folder.runs import CONFIG, find_checkpoint, path_option, run_folder
from lightning_decgan.launch.invitation import is_open_run

CONFIG_NAME = "train"
_RESUMED = "resumed"
_GROUPS_TO_RESUME_WITH = ("strategy", "trainer", "callbacks", "logger")
_NOT_TO_RESUME_WITH = ("--config-name", "-cn", "++optim.", "++model.optimizer")
_OUTPUT = re.compile(r"""^(\+*(?:hydra\.run\.dir|run_dir))=(?!.*new_folder:)(['"]?)(.+)\2$""")
_PATH = re.compile(r"([\w.+]*(?:root|dir|path|init_from)=)(.+)")
_VALUES = re.compile(r"['\"$\[{]|.*,")
_UNUSUAL = re.compile(r"[^A-Za-z0-9_/.:%+@?|* -]")
_VALUE = re.compile(r"\+?((?!hydra\.)[A-Za-z_][\w.]*)=")


def compose(overrides: Sequence[str] = (), run_dir: str | Path = "outputs") -> DictConfig:
    """The configuration of `decgan train OVERRIDES` with another folder for its results, for Python.

    Example:
        >>> compose(["topology=complete", "workers=8"]).topology
        'complete'
    """
    name, words = command_line(with_recipe(plain_words(overrides))[0])
    with initialize_config_dir(version_base="1.3", config_dir=str(config_dir())):
        config = hydra_compose(name, overrides=words)
    config.run_dir = str(Path(run_dir).absolute())
    return config


def command_line(words: Sequence[str]) -> tuple[str, list[str]]:
    """What Hydra is asked for: the name of a configuration, and the words that change it.

    The files do not repeat the defaults of the classes that they name, and Hydra wants `++` before keys that they lack.
    Those that nothing reads are refused by `check_keys`.

    Example:
        >>> command_line(["-m", "strategy.rounds=1,3", "loss=hinge", "hydra.job.chdir=true"])
        ('train', ['-m', '++strategy.rounds=1,3', 'loss=hinge', 'hydra.job.chdir=true'])
    """
    folders = own_folders(words)
    words = [_force(word, folders) for word in _with_folders(words, folders)]
    if is_open_run():  # each worker of `decgan run` writes into a folder of its own
        words = [_OUTPUT.sub(_in_new_folder, word) for word in words]
    pairs = (word.lstrip("+").partition("=") for word in words)
    typed = {key: os.path.expanduser(value.strip("'\"")) for key, _, value in pairs}  # zsh and fish leave ~ as it is
    # A sweep can be started again in its own folder.
    for key, names in (("hydra.run.dir", (CONFIG, "multirun.yaml")), ("hydra.sweep.dir", (CONFIG,))):
        for name in names:
            if key in typed and (Path(typed[key]) / name).exists():
                raise UsageError(f"{key} must be a new folder, found {name} of another run in {typed[key]}")
    name, checkpoint = CONFIG_NAME, typed.get("ckpt_path")
    if typed.get("init_from", "null") != "null" and (checkpoint not in (None, "null") or "resume" in typed):
        command = Advice(options_in(words) | config_flags(words)).again(without=["init_from"])
        raise UsageError(
            f"say either init_from, which begins a new run, or resume or ckpt_path, which go on with one: {command}"
        )
    if "resume" in typed:
        name, checkpoint = _RESUMED, str(find_checkpoint(Path(typed["resume"])))
        words = _resume(checkpoint, words)
    if checkpoint and re.fullmatch(r"\+\d+(,\+\d+)*", more := typed.get("steps", "")):
        done = trained_steps(checkpoint)
        steps = "++steps=" + ",".join(str(done + int(one)) for one in more.split(","))
        words = [steps if word.lstrip("+").startswith("steps=") else word for word in words]
    return name, list(map(_quoted, words))


def _with_folders(words: Sequence[str], folders: Mapping[str, str]) -> list[str]:
    """Let `--config-path` be relative to the current folder, and have the package's files behind the user's.

    Hydra would look for it beside this package's code, and use no other files.
    """
    path = folders.get("--config-path")
    if path is None or "://" in path:
        return list(words)
    folder = Path(path).expanduser().absolute()
    if not folder.is_dir():
        raise UsageError(f"--config-path must be a folder of config files, found no {path}")
    words = list(words)
    for at, word in enumerate(words):
        flag, equals, _ = word.partition("=")
        if is_flag(word, FOLDER_FLAGS["--config-path"]):
            words[at + (not equals)] = f"{flag}={folder}" if equals else str(folder)
    if "--config-dir" in folders and not any(folder.glob(f"{CONFIG_NAME}.yaml")):
        raise UsageError(f"say either --config-path or --config-dir, found both: {path} and {folders['--config-dir']}")
    return words if "--config-dir" in folders else [f"--config-dir={config_dir()}", *words]


def hidden_files(words: Sequence[str]) -> list[str]:
    """Return a warning for each file in `--config-dir` that Hydra ignores, because the package has one of its name."""
    folders = own_folders(words)
    if folders.keys() != {"--config-dir"} or (folder := Path(folders["--config-dir"])).resolve() == config_dir():
        return []
    names = sorted(file.relative_to(config_dir()) for file in config_dir().rglob("*.yaml"))
    return [
        f"{folder / name} is not used, because the package has a file of that name: rename it, or say --config-path"
        for name in names
        if (folder / name).is_file()
    ]


def _in_new_folder(found: re.Match[str]) -> str:
    path = found[3] if found[2] == "'" else found[3].replace("'", "\\'")  # it may be in Anna's folder
    return f"""{found[1]}='${{new_folder:"{path}"}}'"""


def _quoted(word: str) -> str:
    """Quotes a path with characters that Hydra reads as its own, such as spaces in brackets or an umlaut.

    Example:
        >>> _quoted("data.root=/data/photos (1)"), _quoted("hydra.run.dir=runs/1"), _quoted("data.root=a,b")
        ("data.root='/data/photos (1)'", 'hydra.run.dir=runs/1', 'data.root=a,b')
    """
    match = _PATH.fullmatch(word)
    if match is None or "\\" in match[2]:  # it may be escaped already
        return word
    path = os.path.expanduser(match[2])
    # What is there is a path, also if it reads like a number, a list or several values.
    if not (os.path.exists(path) or path.isdecimal()) and (_VALUES.match(match[2]) or not _UNUSUAL.search(match[2])):
        return word
    if "${" in path and os.path.exists(path):
        return f'{match[1]}"{path_option(path)}"'
    return match[1] + "'" + path.replace("'", "\\'") + "'"


def _force(word: str, folders: Mapping[str, str]) -> str:
    """`++key=value` for a value; a group's option stays as it is."""
    match = _VALUE.match(word)
    if match is None or any(Path(folder, match[1]).is_dir() for folder in (str(config_dir()), *folders.values())):
        return word
    if "--config-dir" in folders and "." not in match[1]:  # its files may name further folders of groups
        return word
    return f"++{word.lstrip('+')}"


def _resume(checkpoint: str, words: list[str]) -> list[str]:
    """Makes a configuration of an earlier run's options, and returns the words that change it."""
    file = run_folder(Path(checkpoint)) / CONFIG
    if not file.is_file():
        raise UsageError(
            f"resume must be the folder of a run or a checkpoint in it, found no {file}; copy that file there too, or"
            f" begin a new run with the weights: {_with_weights_of(checkpoint)}"
        )
    config = read_options(file)
    config.ckpt_path = os.path.abspath(checkpoint)
    config.pop("init_from", None)  # the checkpoint has newer weights, and that file may be gone
    config.run_dir = "${hydra:runtime.output_dir}"
    changes = []
    for word in (word for word in words if not word.lstrip("+").startswith("resume=")):
        key = word.partition("=")[0]
        is_group = bool(key) and (config_dir() / key).is_dir()
        if (is_group and key not in _GROUPS_TO_RESUME_WITH) or word.startswith(_NOT_TO_RESUME_WITH):
            advice = Advice.of(options_in(words) | config_flags(words), checkpoint, config.data)
            raise _cannot_change(word.lstrip("+"), advice, checkpoint)
        if is_group:
            if key == "strategy" and isinstance(config.strategy, str):  # strategy=single has set it to 1
                config.trainer.devices = "${workers}"
            if key == "trainer" and isinstance(config.strategy, DictConfig):
                config.strategy.pop("workers_per_device", None)  # of trainer=gpu_shared, which would set it again
            had = config[key]  # of a strategy that is replaced, what trainer=gpu_shared has set stays
            config[key] = OmegaConf.masked_copy(had, "workers_per_device") if isinstance(had, DictConfig) else {}
            word = f"+{word}"  # Hydra: the group is not in the defaults of an earlier run's options
        changes.append(word)
    hydra = OmegaConf.load(config_dir() / f"{CONFIG_NAME}.yaml").hydra
    ConfigStore.instance().store(_RESUMED, OmegaConf.merge({"defaults": ["_self_"], "hydra": hydra}, config))
    return changes


def _cannot_change(word: str, advice: Advice, checkpoint: str) -> UsageError:
    """Return the refusal of an option that needs a new run. That run takes the weights if its networks stay."""
    key = word.partition("=")[0]
    if key in ("data", "experiment", "debug") or key.startswith("-"):  # the run's own options may not go with these
        way = f"begin a new run: {advice.again({'steps': advice.typed.get('steps', '2000').lstrip('+')}, ['resume'])}"
    elif key == "model":
        way = f"begin a new run: {advice.new_run()}"
    else:
        way = f"begin a new run with its weights: {advice.new_run({'init_from': checkpoint})}"
    return UsageError(f"{word} cannot be given with resume, which goes on with what the run had; {way}")


def _with_weights_of(checkpoint: str) -> str:
    """Return a command that begins a run with a checkpoint's weights, on the folder that they were trained on."""
    from lightning_decgan.cli.options.embedded import read_checkpoint

    root = None
    with suppress(UsageError):
        root = read_checkpoint(Path(checkpoint), trust_targets=True)[1]["data"].get("root")
    return Advice({"data": str(root) if root and os.path.exists(root) else "FOLDER"}).again({"init_from": checkpoint})


def trained_steps(checkpoint: str) -> int:
    """The batches that a worker had trained on when a checkpoint was saved."""
    import torch

    try:
        content = torch.load(checkpoint, map_location="cpu", weights_only=True, mmap=True)
        return int(content["loops"]["fit_loop"]["epoch_loop.batch_progress"]["total"]["processed"])
    except Exception as error:  # bytes that are no checkpoint can raise anything
        raise UsageError(
            f"{checkpoint} cannot be resumed: it is no checkpoint of a training; if it holds weights alone, begin a new"
            f" run with them: {_with_weights_of(checkpoint)}"
        ) from error


def keep_stored_betas(config: DictConfig, typed: Collection[str]) -> None:
    """Let `ckpt_path` go on with the checkpoint's betas, unless others were asked for. It may have an older default."""
    import torch

    default = OmegaConf.load(config_dir() / "optim" / "oadam.yaml").betas
    if config.ckpt_path and "optim.betas" not in typed and OmegaConf.select(config, "optim.betas") == default:
        with suppress(Exception):  # a file that cannot be resumed is refused later, with the reason
            content = torch.load(config.ckpt_path, map_location="cpu", weights_only=True, mmap=True)
            config.optim.betas = [*map(float, content["optimizer_states"][0]["param_groups"][0]["betas"])]


def _new_folder(path: str) -> str:
    """Makes a folder; where another run has taken the name in the same second, one with a number behind it."""
    for number in itertools.count(1):
        folder = Path(path if number == 1 else f"{path}-{number}").expanduser()
        try:
            folder.mkdir(parents=True)
        except FileExistsError:
            if not folder.exists():  # a folder above it is a link to nowhere
                raise UsageError(f"{folder} cannot be made: is its disk there?") from None
            continue
        return str(folder)
    raise AssertionError


OmegaConf.register_new_resolver("new_folder", _new_folder, use_cache=True, replace=True)
