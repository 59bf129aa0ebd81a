"""`decgan evaluate`: how close a run's samples are to real images that were held back from training.

Scores compare features of a network, which every table and file names.
"""

from __future__ import annotations

import argparse
import copy
import os
import shlex
import sys
from collections.abc import Sequence
from dataclasses import asdict, replace
from importlib import metadata
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING, Any

from lightning_decgan.cli.arguments import announce_torch, file, integer, picture
from lightning_decgan.gan_trainer.arguments import RunParser
from lightning_decgan.gan_trainer.options.advice import is_folder
from lightning_decgan.gan_trainer.runs.folder import run_folder
from lightning_decgan.utils.errors import UsageError, as_usage_error, one_line

if TYPE_CHECKING:
    from torch import Tensor, nn

    from lightning_decgan.data import ImageDataModule
    from lightning_decgan.gan import DecentralizedGANModule
    from lightning_decgan.gan_trainer.runs.trained import TrainedModel

LOWER_IS_BETTER = ("frechet_distance", "kernel_distance", "fid", "kid")
PUBLISHED_SAMPLES = 50_000
_MANY_PAIRS = 10**9


def main(argv: Sequence[str]) -> int:
    """Runs `decgan evaluate`."""
    arguments = _parse(argv)
    announce_torch("evaluate")
    from lightning_decgan.gan_trainer.runs.trained import load_trained
    from lightning_decgan.utils.files import write_json_atomically

    trained = load_trained(arguments.run, trust_targets=arguments.trust_targets)
    with as_usage_error(ValueError, TypeError, ImportError, FileNotFoundError):
        result = evaluate(arguments, trained)
    _print_result(result)  # first: the file may not be writable
    if arguments.json is not None:
        write_json_atomically(arguments.json, result)
    return 0


def _parse(argv: Sequence[str]) -> argparse.Namespace:
    parser = RunParser("evaluate", "Score a run's samples against images of its data that were not trained on.")
    parser.add_model()
    parser.add_argument(
        "--samples",
        type=integer(2, 1_000_000),
        metavar="N",
        help="images to generate (default: 1024; for inception 10000)",
    )
    parser.add_argument(
        "--part",
        choices=("validation", "test", "train", "all"),
        default="validation",
        help="the real images: test where best.ckpt was chosen by its validation score; all for the training and"
        " validation images together, as in papers (default: validation)",
    )
    parser.add_argument(
        "--no-ema", action="store_true", help="score the generator of the last step, not its moving average"
    )
    parser.add_argument(
        "--no-mirror", action="store_true", help="compare with the real images alone, also for a GAN with mirror=true"
    )
    parser.add_argument("--per-worker", action="store_true", help="score each worker's own generator as well")
    parser.add_argument(
        "--scorer",
        choices=("torchmetrics", "torch-fidelity"),
        help="who computes (default: torch-fidelity where it is installed); naming torch-fidelity adds precision and"
        " recall",
    )
    parser.add_argument(
        "--features",
        default="cnn",
        metavar="NETWORK",
        help="cnn: a classifier of the data's labels or groups (default); OWNER/MODEL: a vision model of the Hugging"
        " Face hub, such as facebook/dinov2-small; inception: the network of the published FID; MODULE:NAME: one of"
        " your own, imported from there",
    )
    parser.add_argument("--weights", type=Path, metavar="FILE", help="Inception's weights, for --features inception")
    parser.add_argument(
        "--kernel-subset-size", type=integer(2, 1_000_000), metavar="N", help="default: 100; for inception 1000"
    )
    parser.add_argument(
        "--memorization", action="store_true", help="compare samples with their nearest training images, and draw them"
    )
    parser.add_argument(
        "--picture",
        type=picture(".png"),
        metavar="FILE",
        help="where --memorization draws (default: memorization.png in the run's folder)",
    )
    parser.add_argument("--json", type=file, metavar="FILE", help="write the scores to this file as well")
    parser.add_argument("--data-root", metavar="DIR", help="where the data is on this machine")
    parser.add_argument("--device", default="cpu", help="cpu (default), cuda, cuda:1, mps")
    arguments = parser.parse_args(argv)
    if arguments.features not in ("cnn", "inception") and not {":", "/"} & set(arguments.features):
        parser.error(f"--features must be cnn, OWNER/MODEL, inception or MODULE:NAME, found {arguments.features!r}")
    if arguments.weights is not None and arguments.features != "inception":
        parser.error("--weights needs --features inception")
    if arguments.memorization and arguments.part in ("train", "all"):
        parser.error("--memorization compares with images that were not trained on: use --part validation or test")
    if arguments.memorization and arguments.no_ema:
        parser.error("--memorization looks at the moving average, so it cannot be combined with --no-ema")
    if arguments.picture is not None and not arguments.memorization:
        parser.error("--picture needs --memorization")
    if arguments.samples is None:
        arguments.samples = 10_000 if arguments.features == "inception" else 1024
    return arguments


def evaluate(arguments: argparse.Namespace, trained: TrainedModel) -> dict[str, Any]:
    """Everything that was asked for, as it stands in the JSON."""
    from lightning_decgan import metrics

    states: dict[int, dict[str, Any]] = {}
    if arguments.per_worker:  # read now: a run that still trains removes these files at its next checkpoint
        consensus = copy.deepcopy(trained.model.state_dict())
        states = {worker: copy.deepcopy(model.state_dict()) for worker, model in trained.worker_models()}
        trained.model.load_state_dict(consensus)
    scorer = arguments.scorer or ("torchmetrics" if find_spec("torch_fidelity") is None else "torch-fidelity")
    if scorer == "torch-fidelity":
        metrics.import_torch_fidelity()
    data = _load_data(arguments, trained)
    settings = metrics.PUBLISHED_INCEPTION if arguments.features == "inception" else metrics.ScoreSettings()
    count = len(data.part(arguments.part))
    if arguments.kernel_subset_size is not None:
        settings = replace(settings, kernel_subset_size=arguments.kernel_subset_size)
    elif arguments.features != "inception":
        settings = replace(settings, kernel_subset_size=min(settings.kernel_subset_size, count, arguments.samples))
    settings.check_counts(count, arguments.samples)
    mirror = trained.model.mirror and not arguments.no_mirror
    network = _load_features(arguments, data, mirror)
    trained.model.to(arguments.device)
    real = metrics.real_features(data, network, arguments.part, mirror=mirror)
    drawn = {"samples": arguments.samples, "seed": arguments.seed, "ema": not arguments.no_ema}
    labels = trained.labels_like(data, arguments.part, arguments.samples)

    def score(model: DecentralizedGANModule) -> tuple[dict[str, float], Tensor]:
        fake = features_of_samples(model, network, **drawn, labels=labels)
        wants_precision = arguments.scorer == "torch-fidelity"
        if wants_precision and (pairs := (len(real) + len(fake)) ** 2) > _MANY_PAIRS:
            print(f"precision and recall compare {pairs:.0e} pairs of images, which takes long", file=sys.stderr)
        scores = metrics.score(real, fake, network, settings, scorer, precision_recall=wants_precision)
        return metrics.published_names(scores, network), fake

    scores, fake = score(trained.model)
    result: dict[str, Any] = {
        "checkpoint": str(trained.path),
        "data": data.name,
        "data_sha256": data.fingerprint(),
        "part": arguments.part,
        "real_images": count,
        "mirror": mirror,
        **drawn,
        "features": network.name,
        "features_accuracy": getattr(network, "accuracy", None),
        "features_sha256": metrics.network_digest(network),
        "scorer": scorer,
        "scorer_version": metadata.version(scorer),
        "settings": asdict(settings),
        "scores": scores,
        "classes": class_shares(fake, network, data.class_names or ()),
    }
    if arguments.memorization:
        from lightning_decgan.gan_trainer.commands.copies import find_copies

        path = arguments.picture or run_folder(trained.path) / "memorization.png"
        result["memorization"] = find_copies(
            trained.model, data, network, real, fake, path, arguments.part, arguments.seed, labels, mirror
        )
    if arguments.per_worker:
        result["workers"] = []
        for worker, state in states.items():
            trained.model.load_state_dict(state)
            result["workers"].append({"worker": worker, "scores": score(trained.model)[0]})
    return result


def _load_data(arguments: argparse.Namespace, trained: TrainedModel) -> ImageDataModule:
    """The data of a run, if it holds back the images that the run did."""
    from hydra.errors import HydraException

    from lightning_decgan.compat.hydra_api import instantiate
    from lightning_decgan.data import ImageDataModule

    options = dict(trained.config["data"])
    if options.get("download"):  # training may have fetched the data: here nothing is
        options["download"] = False
    if arguments.data_root is not None:
        options["root"] = Path(arguments.data_root)  # a text with ${x} in it would be resolved
    stored_order = options.pop("class_order", None) if is_folder(options) else None

    def make(**more: Any) -> Any:
        try:
            return instantiate(options | more)
        except HydraException as error:
            reason = one_line(error.__cause__ or error)
            raise UsageError(f"data: {reason}; --data-root says where it is on this machine") from error

    data = make()
    if not isinstance(data, ImageDataModule):
        raise UsageError(f"data must be an ImageDataModule to be scored, found {type(data).__name__}")
    if is_folder(options) and (order := _class_order(trained, data, stored_order)):
        data = make(class_order=order)
    data.setup("fit")
    trained.model.check_data(data)  # another folder may have other classes, and samples are drawn by their numbers
    if arguments.part == "validation" or arguments.memorization:
        _check_held_back(arguments, trained, data)
    return data


def _class_order(trained: TrainedModel, data: ImageDataModule, stored: list[int] | None) -> list[int] | None:
    """Return the order that gives a folder's classes the model's numbers, if they were renamed."""
    from lightning_decgan.data.base import names_of_classes
    from lightning_decgan.gan_trainer.runs.image_record import contents_of, match_classes
    from lightning_decgan.gan_trainer.runs.migration import named_classes

    is_comparable = trained.model.class_table is None and len(trained.class_names) == len(names_of_classes(data)) > 0
    if not is_comparable or contents_of(data) is None:
        return stored
    names = named_classes(trained.class_names, names_of_classes(data))
    order = [number for number in match_classes(names, trained.images, data) if number is not None]
    if len(order) < len(trained.class_names):
        return stored
    return None if order == sorted(order) else order


def _check_held_back(arguments: argparse.Namespace, trained: TrainedModel, data: ImageDataModule) -> None:
    """Refuse validation images that are not the run's own, and say so if its own may have been trained on."""
    last_split, _, earlier = (trained.split or data.split_digest()).partition(" after ")
    command = ["decgan", "evaluate", str(arguments.run), *["--trust-targets"] * arguments.trust_targets]
    command += [] if arguments.data_root is None else ["--data-root", arguments.data_root]
    if last_split != data.split_digest():
        raise UsageError(
            f"data: the images or their split are not those that {trained.path} was trained on, so images held back"
            " here may have been trained on; give the data of the run (--data-root), use --part test where the data has"
            f" test images, or compare with all images: {shlex.join([*command, '--part', 'all'])}"
        )
    doubt = "the run began with other images or another split, so some validation images may have been trained on"
    if earlier and arguments.memorization:
        raise UsageError(f"--memorization needs unseen images, but {doubt}; for the scores: {shlex.join(command)}")
    if earlier:
        print(doubt, file=sys.stderr)


def _load_features(arguments: argparse.Namespace, data: ImageDataModule, mirror: bool) -> Any:
    """The feature network, on the device."""
    import torch

    from lightning_decgan.metrics import hub_features, import_features, inception_features, train_classifier_features

    try:
        torch.empty(0, device=arguments.device)
    except (RuntimeError, AssertionError) as error:  # torch without CUDA asserts
        raise UsageError(f"device {arguments.device!r} is not available on this machine: {one_line(error)}") from error
    if arguments.features == "inception":
        network: Any = inception_features(arguments.weights)
    elif arguments.features == "cnn":
        network = train_classifier_features(data, mirror=mirror)
    elif ":" in arguments.features:
        network = import_features(arguments.features)
    else:
        network = hub_features(arguments.features)
    return network.to(arguments.device)


def features_of_samples(
    model: DecentralizedGANModule,
    network: nn.Module,
    samples: int,
    seed: int,
    labels: Tensor | None = None,
    ema: bool = True,
) -> Tensor:
    """Features of generated images, (samples, num_features), on the CPU; never all images are in memory."""
    import torch

    from lightning_decgan.gan_trainer.drawn import BATCH_SIZE, drawn_batches
    from lightning_decgan.metrics import extract
    from lightning_decgan.utils.terminal import with_progress

    batches = with_progress(
        drawn_batches(model, samples, seed, ema=ema, labels=labels),
        -(-samples // BATCH_SIZE),
        "features of the samples",
    )
    return torch.cat([extract(network, images, real=False).cpu() for images in batches])


def class_shares(fake: Tensor, network: nn.Module, class_names: Sequence[str]) -> dict[str, float] | None:
    """Which share of the samples a classifier takes for which class: a class that is missing shows here.

    Args:
        fake: (n, d), features of samples.
        network: whose they are.
        class_names: of the data.

    Returns:
        A share for each name, 1 in all; None if the network does not tell these classes apart, or features are not
        finite.

    Example:
        >>> import torch
        >>> network = torch.nn.Module()
        >>> network.head = torch.nn.Identity()
        >>> class_shares(torch.eye(2)[[0, 1, 1, 1]], network, ["cat", "dog"])
        {'cat': 0.25, 'dog': 0.75}
    """
    import torch

    head: Any = getattr(network, "head", None)
    if head is None or not torch.isfinite(fake).all():
        return None
    with torch.no_grad():
        logits = head(fake.to(next(network.parameters(), fake).device)).cpu()
    if logits.shape[1] != len(class_names):
        return None
    counts = torch.bincount(logits.argmax(1), minlength=len(class_names))
    return dict(zip(class_names, (counts / len(fake)).tolist(), strict=True))


def missing_for_published(result: dict[str, Any]) -> list[str]:
    """Return the flags that would make a result follow the papers: 50,000 samples against all training images.

    Example:
        >>> missing_for_published({"samples": 10_000, "part": "all", "mirror": True})
        ['--samples 50000', '--no-mirror']
    """
    differences = {
        f"--samples {PUBLISHED_SAMPLES}": result["samples"] != PUBLISHED_SAMPLES,
        "--part all": result["part"] != "all",
        "--no-mirror": result["mirror"],
    }
    return [flag for flag, differs in differences.items() if differs]


def _print_result(result: dict[str, Any]) -> None:
    from rich.console import Console
    from rich.table import Table

    table = Table(title=f"{result['samples']} samples of {Path(result['checkpoint']).name}", title_justify="left")
    table.add_column("model")
    for name in result["scores"]:
        table.add_column(f"{name}\n{'lower' if name in LOWER_IS_BETTER else 'higher'} is better", justify="right")
    workers = {f"worker {entry['worker']}": entry["scores"] for entry in result.get("workers", ())}
    for model, scores in ({"consensus": result["scores"]} | workers).items():
        table.add_row(model, *(f"{value:.5g}" for value in scores.values()))
    part = "" if result["part"] == "all" else f"{result['part']} "
    mirrored = " and their mirror images" if result["mirror"] else ""
    lines = [
        f"features: {result['features']}; against {result['real_images']} {part}images of "
        f"{result['data']}{mirrored}; computed by {result['scorer']} {result['scorer_version']}"
    ]
    if "fid" in result["scores"] and (flags := missing_for_published(result)):
        lines.append(f"this FID cannot be compared with published ones, which need {' '.join(flags)}")
    if shares := result["classes"]:
        least, most = min(shares, key=shares.__getitem__), max(shares, key=shares.__getitem__)
        lines.append(
            f"classes as {result['features']} sees the samples: from {least}, {100 * shares[least]:.1f} %, to {most}, "
            f"{100 * shares[most]:.1f} %"
        )
    if "memorization" in result:
        found = result["memorization"]
        lines.append(
            "nearest training images: not compared, the generator has diverged"
            if found is None
            else f"distance to the nearest training image: {found['ratio']:.2f} times that of held-out images"
            f" (median), z = {found['z']:.1f}; {found['picture'] or 'not drawn'}"
        )
    console = Console()
    if not console.is_terminal and "COLUMNS" not in os.environ:
        console.width = 200  # of a file or a pipe nobody knows the width, and cut names could not be searched for
    console.print(table)
    print(*lines, sep="\n")  # not in the table, where a path would be broken to its width
