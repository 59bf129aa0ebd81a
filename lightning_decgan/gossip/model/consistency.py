"""Checks that all workers train the same model, gives them the first worker's weights, and seeds them differently."""

from __future__ import annotations

import hashlib
import inspect
import re
import site
import sysconfig
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress

import torch

from lightning_decgan.gossip.model.layout import caches
from lightning_decgan.gossip.sharing.policy import SharingPolicy, token_for
from lightning_decgan.gossip.tensors.vector import describe_tensors
from lightning_decgan.peers.protocols.averages import copy_from_first
from lightning_decgan.peers.protocols.collectives import Collectives

_MOST_DIFFERENCES = 5  # an error message lists at most this many differences of a kind
LIBRARIES = (sysconfig.get_path("stdlib"), site.getusersitepackages(), *site.getsitepackages())

# These methods may differ between machines, because they set paths and batch sizes.
_OF_THE_MACHINE = re.compile(r"__\w+__|\w+_dataloader|prepare_data|setup")


def describe_module(module: torch.nn.Module, with_buffers: bool = True, left_out: Collection[str] = ()) -> list[str]:
    """Return a line for each parameter, and for each buffer that is saved and not `left_out`."""
    unsaved = caches(module).union(left_out)
    buffers = [(name, buffer) for name, buffer in module.named_buffers() if name not in unsaved and with_buffers]
    return [*describe_tensors(module.named_parameters(), "parameter"), *describe_tensors(buffers, "buffer")]


def declared_texts(owners: Mapping[str, object], sharing: SharingPolicy) -> list[str]:
    """Return the texts in the optional attribute `same_for_all` of these objects, which are given by their paths.

    With `data="own"` a hash stands for each text, unless the attribute is declared shared.
    """
    lines = []
    for name, owner in owners.items():
        path, texts = f"{name}.same_for_all", getattr(owner, "same_for_all", None) or []
        texts = [texts] if isinstance(texts, str) else [*texts]
        if texts and not sharing.allows(path.removeprefix("self."), texts):
            texts = [f"{path}, hashed for --data own: {token_for(text)}" for text in texts]
        lines += texts
    return lines


def digest_lines(lines: Sequence[str]) -> str:
    """Return a short hash of lines of text."""
    return hashlib.sha256("\n".join(lines).encode()).hexdigest()[:16]


def compare_workers(
    collectives: Collectives, description: Sequence[str], code: Mapping[str, str] | None = None
) -> None:
    """Raise an error that lists the differences on every worker, unless all have the same `description` and `code`."""
    reports = collectives.gather_values("a comparison of settings", [digest_lines(description), code or {}])
    label = collectives.mesh.label
    if len({digest for digest, _ in reports.values()}) > 1:
        descriptions = collectives.gather_values("a comparison of settings", description)
        raise RuntimeError(explain_differences({label(worker): lines for worker, lines in descriptions.items()}))
    for worker, (_, its_code) in reports.items():
        if differences := explain_other_code(reports[min(reports)][1], its_code, label(worker)):
            raise RuntimeError(differences)


def start_from_first(
    collectives: Collectives, module: torch.nn.Module, sharing: SharingPolicy, kept: Collection[int] = ()
) -> None:
    """Copy the first worker's parameters and matching buffers into a module, except tensors whose id is in `kept`."""
    staying = sharing.kept_buffers(module)
    dense = ((name, buffer) for name, buffer in module.named_buffers() if buffer.layout == torch.strided)
    buffers = {name: buffer for name, buffer in dense if id(buffer) not in staying}
    lines = dict(zip(buffers, describe_tensors(buffers.items(), "buffer"), strict=True))
    reports = collectives.gather_values("a comparison of buffers", lines).values()
    fitting = [buffer for name, buffer in buffers.items() if all(report.get(name) == lines[name] for report in reports)]
    copy_from_first(collectives, [tensor for tensor in (*module.parameters(), *fitting) if id(tensor) not in kept])


def explain_differences(descriptions: Mapping[str, Sequence[str]]) -> str:
    """Describe which lines each worker has or lacks compared with the first; returns "" if all are the same."""
    (first_name, first), *others = descriptions.items()
    problems = []
    for name, lines in others:
        has = [line for line in lines if line not in set(first)]
        lacks = [line for line in first if line not in set(lines)]
        if not has and not lacks and list(lines) != list(first):
            has = ["the same lines in another order"]
        for kind, differences in (("has", has), ("lacks", lacks)):
            problems += [f"  {name} {kind}: {line}" for line in differences[:_MOST_DIFFERENCES]]
            if len(differences) > _MOST_DIFFERENCES:
                problems.append(f"  {name} {kind} {len(differences) - _MOST_DIFFERENCES} more")
    if not problems:
        return ""
    advice = ""
    if any("._orig_mod." in problem for problem in problems):
        advice = (
            " To compile a network on some machines only, say network.compile(): torch.compile(network) renames it."
        )
    return (
        f"the workers do not run the same thing; compared with {first_name},\n" + "\n".join(problems) + "\n"
        f"Every worker must build the same model, in the same order, with the same strategy settings.{advice}"
    )


def digest_code(module: torch.nn.Module) -> dict[str, str]:
    """Return a digest of each method of a module and its layers, by name; comments and white space do not count.

    It skips the classes of other libraries, and the methods where a machine sets its own paths and batch size.

    Example:
        >>> from lightning_decgan.gan.networks.r3gan import ResidualBlock
        >>> [*digest_code(ResidualBlock(4))]
        ['lightning_decgan.gan.networks.r3gan.ResidualBlock.forward']
    """
    own_packages = {type(module).__module__.partition(".")[0], "lightning_decgan"}
    digests = {}
    for cls in {cls for layer in module.modules() for cls in type(layer).__mro__}:
        for name, method in vars(cls).items():
            if not inspect.isfunction(method) or _OF_THE_MACHINE.fullmatch(name):
                continue
            with suppress(OSError, TypeError):  # it has no source file
                is_installed = inspect.getfile(inspect.unwrap(method)).startswith(LIBRARIES)
                if not is_installed or cls.__module__.partition(".")[0] in own_packages:
                    code = re.sub(r"#.*|\s", "", inspect.getsource(method))
                    full_name = f"{cls.__module__}.{cls.__qualname__}.{name}".removeprefix("__main__.")
                    digests[full_name] = hashlib.sha256(code.encode()).hexdigest()[:8]
    return digests


def explain_other_code(run_digests: Mapping[str, str], own_digests: Mapping[str, str], who: str = "this worker") -> str:
    """Name the methods whose code differs between the run and this worker; returns "" if none does."""
    names = sorted(name for name in run_digests.keys() & own_digests.keys() if run_digests[name] != own_digests[name])
    if not names:
        return ""
    unlisted = len(names) - _MOST_DIFFERENCES
    and_more = f" and {unlisted} more" if unlisted > 0 else ""
    return (
        f"{who} has other code than the run in {', '.join(names[:_MOST_DIFFERENCES])}{and_more}: copy the script"
        " from a machine that takes part, and install the same lightning_decgan"
    )
