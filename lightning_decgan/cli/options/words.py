"""What people type after `decgan train` by habit of other programs, in Hydra's words; or a line on what to type."""

from __future__ import annotations

import difflib
import os
import re
import shlex
from collections.abc import Iterable, Iterator, Mapping, Sequence
from decimal import Decimal

from lightning_decgan.cli.arguments import UsageError
from lightning_decgan.cli.options.conf_folder import options_of

_FLAGS_WITH_VALUE = (
    "--cfg", "-c", "--package", "-p", "--config-path", "-cp", "--config-name", "-cn", "--config-dir", "-cd",
    "--experimental-rerun", "--info", "-i",
)  # fmt: skip
_FLAGS = ("--help", "--hydra-help", "--version", "--resolve", "--run", "--multirun", "--shell-completion")
"""Hydra's own. It takes the long ones by their beginnings too."""
COMPLETION_FLAGS = ("--shell-completion", "-sc")
FOLDER_FLAGS = {"--config-dir": ("--config-dir", "-cd"), "--config-path": ("--config-path", "-cp")}

_SAME_AS = {
    "resolution": "image_size",
    "img_size": "image_size",
    "size": "image_size",
    "dataset": "data",
    "mirror": "model.mirror",
}
_WHOLE_NUMBERS = {"steps", "validate_every_steps", "batch_size", "image_size", "workers", "num_classes", "seed"}
_TEXTS = {"data.labels", "data.background"}
_KEY = re.compile(r"[+~]*[A-Za-z_][\w./@-]*")


def plain_words(words: Sequence[str]) -> list[str]:
    """A command line as `key=value`.

    Raises:
        UsageError: if it is not clear what is meant; it says what to type.

    Example:
        >>> plain_words(["photos", "--batch-size", "8", "steps=1e4", "resolution=32", "num_classes=None"])
        ['data=photos', 'batch_size=8', 'steps=10000', 'image_size=32', 'num_classes=null']
    """
    words = list(_paired(words))
    is_sweep = asks_for_sweep(words)
    has_own_files = any(word.startswith(("--config", "-cd", "-cn", "-cp")) for word in words)
    plain = []
    for word in words:
        key, equals, value = word.partition("=")
        if equals and not key.startswith(("-", "~")):
            # The user's own files and words may read any key.
            if not has_own_files and not any(f"${{{key.lstrip('+')}" in other for other in words):
                key = _our_key(key, value)
            value = _our_value(key.lstrip("+"), value, is_sweep)
        plain.append(key + equals + value)
    return [*map(_as_root, plain)] if "resume" in options_in(plain) else plain


def _as_root(word: str) -> str:
    """A folder beside `resume` is where the run's images are now."""
    key, _, value = word.partition("=")
    is_folder = key == "data" and value not in options_of("data") and os.path.exists(os.path.expanduser(value))
    return f"data.root={value}" if is_folder else word


def asks_for_sweep(words: Sequence[str]) -> bool:
    """Whether a command line is that of several runs."""
    return any(word == "-m" or is_flag(word, ["--multirun"]) or word.upper() == "HYDRA.MODE=MULTIRUN" for word in words)


def only_asks(words: Sequence[str]) -> bool:
    """Whether Hydra answers a command line by itself, and nothing is trained."""
    flags = ("--help", "-h", "--hydra-help", "--version", "--cfg", "-c", "--info", "-i", *COMPLETION_FLAGS)
    return any(is_flag(word, flags) for word in words)


def own_folders(words: Sequence[str]) -> dict[str, str]:
    """Return the user's config folders, by the long name of their flag.

    Example:
        >>> own_folders(["-cd", "mine", "--config-path=other", "steps=4"])
        {'--config-dir': 'mine', '--config-path': 'other'}
    """
    return _values_of(words, FOLDER_FLAGS)


def config_flags(words: Sequence[str]) -> dict[str, str]:
    """Return the flags that name the user's config folders and file, by their long names."""
    return _values_of(words, FOLDER_FLAGS | {"--config-name": ("--config-name", "-cn")})


def _values_of(words: Sequence[str], spellings: Mapping[str, Sequence[str]]) -> dict[str, str]:
    return {
        name: word.partition("=")[2] or following
        for word, following in zip(words, [*words[1:], ""], strict=False)
        for name, flags in spellings.items()
        if is_flag(word, flags) and ("=" in word or following)
    }


def options_in(words: Sequence[str]) -> dict[str, str]:
    """The options among plain words; one that is taken away, such as `~callbacks.fidelity`, has no value."""
    pairs = (word.lstrip("+").partition("=") for word in words if not word.startswith("-"))
    return {key: value for key, equals, value in pairs if equals or key.startswith("~")}


def nearest(name: str, known: Iterable[str]) -> str:
    """A hint for somebody who mistyped a name.

    Example:
        >>> nearest("stpes", ["steps", "seed"]), nearest("x", ["steps"]), nearest("leraning_rate", ["lr"])
        ("; did you mean 'steps'?", '', "; did you mean 'lr'?")
    """
    names = {other: other for other in known}
    names |= {"learning_rate": "lr"} if "lr" in names else {}
    names = {f"{player}_lr": f"{player}.lr" for player in ("generator", "discriminator") if player in names} | names
    found = difflib.get_close_matches(name, names, 1)
    return f"; did you mean {names[found[0]]!r}?" if found else ""


def is_flag(word: str, flags: Sequence[str]) -> bool:
    """Whether a word is one of these flags, or the beginning of a long one."""
    name = word.partition("=")[0]
    return any(flag == name or (name.startswith("--") and flag.startswith(name)) for flag in flags)


def _paired(words: Sequence[str]) -> Iterator[str]:
    """`--steps 100` becomes `steps=100`, and a word alone is the data."""
    rest, data = list(words), [word for word in words if word.startswith("data=")]
    while rest:
        word = rest.pop(0)
        has_next = bool(rest) and not rest[0].startswith("--")
        is_path = os.path.exists(os.path.expanduser(word))
        if is_flag(word, _FLAGS_WITH_VALUE + _FLAGS):
            yield word
            if has_next and "=" not in word and is_flag(word, _FLAGS_WITH_VALUE):
                yield rest.pop(0)
        elif word.startswith("--"):
            name, equals, value = word[2:].partition("=")
            key = name.replace("-", "_")
            if not equals and (not has_next or ("=" in rest[0] and not os.path.exists(rest[0]))):
                raise UsageError(f"{word} needs a value: say {key}=VALUE")
            yield f"{key}={value if equals else rest.pop(0)}"
        elif word.startswith("-") or ("=" in word and _KEY.fullmatch(word.partition("=")[0])):
            if word.endswith("=") and has_next and not {"=", "~", "-"} & set(rest[0]):
                raise UsageError(f"an option has no spaces: say {shlex.quote(word + rest[0])}")
            yield word
        elif word.startswith(("~", "+")) and not is_path and not word.startswith("~/"):
            yield word
        elif not is_path and _KEY.fullmatch(word) and has_next and re.match(r"=|[^=~-]+$", rest[0]):
            value = (rest[0].removeprefix("=") or "".join(rest[1:2])) or "VALUE"
            option = shlex.quote(f"{word}={value}")
            raise UsageError(f"an option has = and no spaces: say {option}; a path with spaces needs quotes")
        elif data:
            first = data[0].removeprefix("data=")
            raise UsageError(f"data must be one folder or archive, found {first} and {word}; options are KEY=VALUE")
        else:
            data.append(f"data={word}")
            yield data[0]


def _our_key(key: str, value: str) -> str:
    if key.lstrip("+") in ("gpus", "gpu", "num_gpus", "devices"):
        if value == "0":
            advice = "trainer=cpu for no GPU, or trainer=gpu workers=1 for the first"
        elif value.isdecimal():
            advice = f"trainer=gpu workers={value}"
        elif chosen := re.fullmatch(r"\[?(\d+(?:,\d+)*)\]?", value):
            advice = (
                f"trainer=gpu workers={chosen[1].count(',') + 1}, with CUDA_VISIBLE_DEVICES={chosen[1]} before decgan"
            )
        else:
            advice = "trainer=gpu workers=N, for N GPUs"
        raise UsageError(f"each worker has a GPU of its own: for {key}={value} say {advice}")
    return _SAME_AS.get(key.lstrip("+"), key)


def _our_value(key: str, value: str, is_sweep: bool) -> str:
    if key in ("data", "resume", "init_from") or key.endswith(("root", "dir", "path", "name")):
        return value
    if key == "data.value_range" and re.fullmatch(r"[-+\d.eE]+,[-+\d.eE]+", value):
        return f"[{value}]"
    if key in _TEXTS and not re.fullmatch(r"[\w,]*|['\"$].*", value, re.ASCII):  # a column's name may have any letter
        return "'" + value.replace("'", "\\'") + "'"
    if re.fullmatch(r"0,0\d+" if is_sweep else r"\+?\d+,\d+([eE]-?\d+)?", value):
        one = value.replace(",", "" if key in _WHOLE_NUMBERS else ".")
        is_one = key not in _WHOLE_NUMBERS or re.search(r",\d{3}$", value)
        advice = [f"for one number say {key}={one}"] if is_one else []
        advice += [] if is_sweep else ["for a run with each value add -m"]
        raise UsageError(f"a comma separates several values, found {key}={value}: {'; '.join(advice)}")
    if value == "None" or (key, value.lower()) == ("num_classes", "none"):
        return "none" if key in ("logger", "callbacks") else "null"
    return ",".join(map(_whole, value.split(","))) if key in _WHOLE_NUMBERS else value


def _whole(number: str) -> str:
    """1e4 as 10000; but not 10.000, which is ten to some and ten thousand to others."""
    found = re.fullmatch(r"(\+?)(\d+(?:\.\d+)?[eE]\+?\d{1,2})", number)
    return f"{found[1]}{int(Decimal(found[2]))}" if found and Decimal(found[2]) == int(Decimal(found[2])) else number
