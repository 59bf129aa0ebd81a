"""Small GANs of every kind, each trained with CUDA graphs and without, on a GPU or with `tests/replaying.py`."""

from __future__ import annotations

from functools import partial
from pathlib import Path
from typing import Any

import torch
from lightning.pytorch import Callback, Trainer, seed_everything
from safetensors.torch import save_file
from torch import Tensor, nn
from torch.optim.lr_scheduler import ExponentialLR

from lightning_decgan import DecentralizedGossipStrategy
from lightning_decgan.data import ImageDataModule, InMemoryImages
from lightning_decgan.gan import DCGANGenerator, DecentralizedGANModule, PatchDiscriminator, ProjectedDiscriminator
from lightning_decgan.gan.losses import LOSSES
from lightning_decgan.gan.networks.pretrained import _NORMS, WIDTHS
from lightning_decgan.gan.penalties import PENALTIES, LazyPenalty
from lightning_decgan.optim import OptimisticSOAP
from lightning_decgan.utils.temporary import changed
from tests.replaying import replaying_on_the_cpu
from tests.unit.networks import CHANNELS, DISCRIMINATORS, GENERATORS, LATENT_DIM

CLASSES, BATCH_SIZE = 3, 4
_DISCRIMINATORS = DISCRIMINATORS | {"patches": lambda classes: PatchDiscriminator(CHANNELS, 16, 4, classes)}
_WEAK_GP = LazyPenalty("wgan_gp", 0.1)  # with the usual weight, SGD diverges

NETWORKS = {
    "dcgan": {"networks": ("dcgan", "dcgan"), "classes": None},
    "dcgan_spectral": {"networks": ("dcgan_resize", "dcgan_spectral")},
    "patches": {"networks": ("dcgan_modulated", "patches")},
    "r3gan": {"networks": ("r3gan", "r3gan"), "loss": "relativistic_pairing", "penalty": ["r1", "r2"]},
    "resnet": {"networks": ("resnet", "resnet")},
    "resnet_layer": {"networks": ("resnet", "resnet_layer"), "loss": "wasserstein", "penalty": _WEAK_GP},
    "resnet_spectral": {"networks": ("resnet", "resnet_spectral")},
    "sagan": {"networks": ("sagan", "sagan")},
}
OPTIMIZERS = {
    **{name: {"optimizer": name} for name in ("OptimisticSGD", "OptimisticAdam", "Adam", "RMSprop")},
    **{name: {"optimizer": name, "schedule": "extragradient"} for name in ("ExtraSGD", "ExtraAdam")},
    "OptimisticSOAP": {"optimizer": partial(OptimisticSOAP, refresh_every_steps=8)},
}
EVERYTHING = {
    "penalty": [LazyPenalty("r1", 1.0, 2), LazyPenalty("dragan", 1.0, 4)],
    "generator_every_steps": 2,
    "augment": "color,translation,cutout",
    "mirror": True,
    "lr_scheduler": partial(ExponentialLR, gamma=0.9),
    "generator_clip_norm": 0.01,
    "discriminator_clip_norm": 0.01,
}
CASES: dict[str, dict[str, Any]] = {
    **NETWORKS,
    **OPTIMIZERS,
    **{name: {"loss": name} for name in LOSSES},
    **{name: {"penalty": name, "penalty_every_steps": 2} for name in PENALTIES},
    "the discriminator rests": {"discriminator_every_steps": 2, "loss": "relativistic_pairing"},
    "two discriminators": {"networks": ("dcgan", "dcgan", "patches"), "penalty": "r1"},
    "everything": EVERYTHING,
}
TOGETHER: dict[str, tuple[dict[str, Any], dict[str, Any]]] = {
    "gossip": ({"compression": "exact"}, OPTIMIZERS["OptimisticSOAP"]),
    "a group": ({"group_devices": True}, EVERYTHING),
    "a group that looks ahead": ({"group_devices": True}, OPTIMIZERS["ExtraAdam"]),
    "sites": ({"compression": "exact"}, {"partition": "by_label", "generator_clip_norm": 0.01}),
}
"""For two workers: the strategy's settings, and the run's."""


class Noise(ImageDataModule):
    """Random pixels with three classes."""

    name, num_classes, class_names = "noise", CLASSES, None

    def __init__(self, channels: int = CHANNELS, **settings: Any) -> None:
        super().__init__(BATCH_SIZE, **settings)
        self.channels = channels

    def load(self) -> InMemoryImages:
        shape = 45, self.channels, self.image_size, self.image_size
        pixels = torch.randint(256, shape, dtype=torch.uint8, generator=torch.Generator().manual_seed(0))
        return InMemoryImages(pixels, torch.arange(len(pixels)) % CLASSES)


class Record(Callback):
    """Keeps what `callback_metrics` holds after each batch, and ends the fit after `steps` batches."""

    own_attributes = ("losses",)

    def __init__(self, steps: int) -> None:
        self.steps = steps
        self.losses: list[dict[str, Tensor]] = []

    def on_train_batch_end(self, trainer: Trainer, gan: Any, *_: Any) -> None:
        self.losses.append(dict(trainer.callback_metrics))
        trainer.should_stop |= gan.batches_seen >= self.steps


def make_gan(
    networks: tuple[Any, ...] = ("dcgan", "dcgan_spectral"), classes: int | None = CLASSES, **settings: Any
) -> DecentralizedGANModule:
    torch.manual_seed(0)
    generator, *discriminators = networks
    made = [_DISCRIMINATORS.get(each, each)(classes) for each in discriminators]
    return DecentralizedGANModule(GENERATORS.get(generator, generator)(classes), made, **{"loss": "hinge"} | settings)


def projected(folder: Path) -> dict[str, Any]:
    """The settings of the GAN for photographs, with a ResNet of random weights."""
    torch.manual_seed(0)
    weights = {}
    for convolution, norm in _NORMS.items():
        stage = max(int(convolution[5]) - 1, 0) if convolution != "conv1" else 0
        widens = stage and convolution.endswith((".0.conv1", "downsample.0"))
        before = 3 if convolution == "conv1" else WIDTHS[stage - bool(widens)]
        side = 7 if convolution == "conv1" else 1 if "downsample" in convolution else 3
        weights[f"{convolution}.weight"] = nn.init.kaiming_normal_(torch.empty(WIDTHS[stage], before, side, side))
        for name, value in {"weight": 1.0, "bias": 0.0, "running_mean": 0.0, "running_var": 1.0}.items():
            weights[f"{norm}.{name}"] = torch.full((WIDTHS[stage],), value)
    save_file(weights, file := str(folder / "resnet.safetensors"))
    networks = (
        lambda classes: DCGANGenerator(LATENT_DIM, 3, 16, 4, num_classes=classes, resize=True, modulate=True),
        lambda classes: ProjectedDiscriminator(3, 16, 2, classes, file, patches=True, pixel_width=2),
    )
    return {"networks": networks, "augment": "translation"}


def fit(
    gan: DecentralizedGANModule,
    accelerator: str,
    steps: int,
    *callbacks: Callback,
    partition: str = "iid",
    ckpt_path: Path | None = None,
    **arguments: Any,
) -> tuple[Trainer, dict[str, Tensor]]:
    """Train in epochs of ten batches. Return the Trainer, and all weights, buffers and logged losses."""
    seed_everything(1, verbose=False)
    record = Record(steps)
    usual = {"devices": 1, "max_epochs": -1, "logger": False, "limit_val_batches": 0, "enable_checkpointing": False}
    quiet = {"enable_progress_bar": False, "enable_model_summary": False}
    trainer = Trainer(accelerator=accelerator, callbacks=[record, *callbacks], **usual | quiet | arguments)
    shape = {name: getattr(gan.generator, name) for name in ("channels", "image_size")}
    # SOAP's first bases depend on the last bit of a gradient, so cuDNN must not add in a random order.
    with replaying_on_the_cpu() if accelerator == "cpu" else changed(torch.backends.cudnn, deterministic=True):
        trainer.fit(gan, Noise(**shape, partition=partition), ckpt_path=ckpt_path)
    losses = {f"{name} {step}": loss for step, each in enumerate(record.losses) for name, loss in each.items()}
    return trainer, {name: value.cpu() for name, value in (gan.state_dict() | losses).items()}


def assert_replayed(gan: DecentralizedGANModule, least: int) -> None:
    graphs = gan._capture.graphs
    assert not graphs.obstacle
    assert graphs.replays >= least


def assert_same_run(found: dict[str, Tensor], expected: dict[str, Tensor], accelerator: str) -> None:
    """On a CPU the bits are the same. A GPU may add in any order, so its runs are in double precision."""
    tolerance = 0.0 if accelerator == "cpu" else 1e-6
    torch.testing.assert_close(found, expected, rtol=tolerance, atol=tolerance / 100)


def precision_for(accelerator: str) -> Any:
    return "32-true" if accelerator == "cpu" else "64-true"


def compare(settings: dict[str, Any], accelerator: str, steps: int, strategy: dict[str, Any] | None = None) -> None:
    """Assert that a run with graphs ends as one without, and that passes were replayed."""
    settings, runs = dict(settings), []
    arguments = {"partition": settings.pop("partition", "iid"), "precision": precision_for(accelerator)}
    for cuda_graphs in (False, None):
        gan = make_gan(**settings, cuda_graphs=cuda_graphs)
        if strategy is not None:
            sharing = {"workers_per_device": 2} if accelerator != "cpu" else {}
            arguments["strategy"] = DecentralizedGossipStrategy(**strategy, **sharing)
            arguments["devices"] = 1 if sharing else 2
        runs.append(fit(gan, accelerator, steps, **arguments)[1])
    assert_replayed(gan, steps // gan.generator_every_steps)  # more than the updates of the average
    assert_same_run(runs[1], runs[0], accelerator)


def compare_together(accelerator: str, steps: int) -> None:
    """What each of two workers runs."""
    for name, (strategy, settings) in TOGETHER.items():
        try:
            compare(settings, accelerator, steps, strategy)
        except AssertionError as error:
            error.add_note(name)
            raise


def compare_resumed(settings: dict[str, Any], accelerator: str, folder: Path) -> None:
    """Assert that a run with graphs is saved and resumed as one without."""
    runs = []
    for cuda_graphs in (False, None):
        precision, path = precision_for(accelerator), folder / f"{cuda_graphs}.ckpt"
        trainer, _ = fit(make_gan(**settings, cuda_graphs=cuda_graphs), accelerator, 10, precision=precision)
        trainer.save_checkpoint(path)
        gan = make_gan(**settings, cuda_graphs=cuda_graphs)
        runs.append(fit(gan, accelerator, 20, ckpt_path=path, precision=precision)[1])
    assert gan.batches_seen == 20
    assert_replayed(gan, 10 // gan.generator_every_steps)
    assert_same_run(runs[1], runs[0], accelerator)
