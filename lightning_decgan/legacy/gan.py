"""What `lightning_decgan.gan` once offered. `labels.py` has the classes of generated images."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, ClassVar, runtime_checkable

from torch import Tensor

from lightning_decgan import gan
from lightning_decgan.data import ImageFolderDataModule
from lightning_decgan.gan import DecentralizedGANModule, DiffAugment, Game, LazyPenalty, losses
from lightning_decgan.gan.sampling import full_precision
from lightning_decgan.legacy import folders, labels, restore, split
from lightning_decgan.legacy.restore import Function
from lightning_decgan.utils.checks import check_choice

_LOSSES = {"relativistic_average": "non_saturating", "relativistic_average_hinge": "hinge"}
_REPORTED = {
    "discriminator_loss": "d_loss",
    "generator_loss": "g_loss",
    "penalty": "penalty",
    "real_logits": "d_real",
    "fake_logits": "d_fake",
}


@dataclass(frozen=True)
class RelativisticAverage:
    """Each kind of images is judged against the average of the other, by the loss `"non_saturating"` or `"hinge"`.

    Source: Jolicoeur-Martineau 2019, "The Relativistic Discriminator" (arXiv:1807.00734), section 4.2.
    """

    base: str = "non_saturating"
    relative: ClassVar[bool] = True

    def __post_init__(self) -> None:
        check_choice("base", self.base, _LOSSES.values())

    def discriminator(self, real_logits: Tensor, fake_logits: Tensor) -> Tensor:
        """`L(D(x) - E[D(G(z))], D(G(z)) - E[D(x)])`."""
        return gan.LOSSES[self.base].discriminator(real_logits - fake_logits.mean(), fake_logits - real_logits.mean())

    def generator(self, fake_logits: Tensor, real_logits: Tensor) -> Tensor:
        """The same with real and generated images exchanged."""
        return self.discriminator(fake_logits, real_logits)


@dataclass(frozen=True)
class LossPair:
    """Two functions as one loss."""

    discriminator: Callable[[Tensor, Tensor], Tensor]
    generator: Callable[[Tensor], Tensor]


class _Losses(dict[str, Any]):
    """The losses by name. It knows the old names, but does not list them."""

    def __contains__(self, name: object) -> bool:
        return super().__contains__(name) or name in _LOSSES

    def __missing__(self, name: str) -> RelativisticAverage:
        loss = RelativisticAverage(_LOSSES[name])
        restore.warn(f"the loss {name}", "relativistic_pairing")
        return loss


class StepReport(dict[str, Tensor]):
    """The losses of a step, which were once attributes: None for what was not computed."""

    def __init__(
        self,
        discriminator_loss: Tensor | None = None,
        generator_loss: Tensor | None = None,
        penalty: Tensor | None = None,
        real_logits: Tensor | None = None,
        fake_logits: Tensor | None = None,
    ) -> None:
        if not isinstance(discriminator_loss, Tensor | None):  # Lightning copies a mapping by calling its type
            super().__init__(discriminator_loss)
            return
        given = discriminator_loss, generator_loss, penalty, real_logits, fake_logits
        self.update((key, value) for key, value in zip(_REPORTED.values(), given, strict=True) if value is not None)

    def __getattr__(self, name: str) -> Tensor | None:
        if name not in _REPORTED:
            raise AttributeError(name)
        restore.warn(f"StepReport.{name}", f"the key {_REPORTED[name]!r}")
        return self.get(_REPORTED[name])


def get_augment(augment: Any) -> Callable[[Tensor], Tensor] | None:
    """The function that a policy or a callable stands for; None stays None."""
    return augment if augment is None or callable(augment) else DiffAugment(augment)


def get_penalty(penalty: Any) -> Callable[..., Tensor] | None:
    """The function that a name or a callable stands for; None stays None."""
    return None if penalty is None else LazyPenalty(penalty).function


def _report(step: Function, *args: Any, **kwargs: Any) -> StepReport:
    report = StepReport()
    report.update(labels.step_with_pair(step, *args, **kwargs))
    return report


for _name in ("simultaneous_step", "alternating_step", "extragradient_step"):
    restore.around(gan, _name)(_report)


@restore.method(Game, "augment")
def augmented(self: Game, images: Tensor) -> Tensor:
    """The images as the discriminator sees them."""
    augment = getattr(self, "augment", None)
    return images if augment is None else augment(images)


@restore.method(Game, "discriminate")
def judge(self: Any, images: Tensor, labels: Tensor | None = None) -> Tensor:
    """The discriminator's logits of augmented images."""
    images = self.augmented(images) if restore.overrides(type(self), "augmented") else augmented(self, images)
    return full_precision(self.discriminator(images) if labels is None else self.discriminator(images, labels))


def _follow_overrides(cls: Any, **kwargs: Any) -> None:
    """Let the steps call a subclass's own `judge` or `augmented`."""
    super(Game, cls).__init_subclass__(**kwargs)
    own = [name for name in ("judge", "augmented") if restore.accepts(vars(cls).get(name), "self", "images")]
    if own and cls.discriminate is Game.discriminate:
        restore.warn(f"{cls.__name__}.{own[0]}", "an override of discriminate")
        cls.discriminate = lambda self, images, labels=None: self.judge(images, *([] if labels is None else [labels]))


@restore.around(DecentralizedGANModule, "__init__", ["generated_labels"])
def _construct(construct: Function, self: Any, *args: Any, generated_labels: str | None = None, **kwargs: Any) -> None:
    construct(self, *args, **kwargs)
    self._penalty_settings = kwargs.get("penalty_weight", 10.0), kwargs.get("penalty_every_steps", 1)
    labels.choose(self, generated_labels)


@restore.around(DecentralizedGANModule, "classes_in_turn", ["first"], ["n", "first"])
def _classes_in_turn(find: Function, self: Any, n: int, first: int | None = None) -> Tensor | None:
    if first is None:
        return find(self, n)
    restore.warn("classes_in_turn(n, first)", "classes_in_turn(first + n)[first:]")
    return None if self.num_classes is None else (find(self, n) + first) % self.num_classes


@restore.around(DecentralizedGANModule, "check_data")
def _check_data(check: Function, self: Any, data: Any, with_classes: bool = True) -> None:
    """Every folder was once a class, also a shard: a program that counts on that gets the old reader."""
    is_folder = isinstance(data, ImageFolderDataModule) and data.groups is None and data._choices == (True, None, None)
    if is_folder and with_classes and self.num_classes not in (None, data.num_classes):
        names = folders.class_folders(folders.list_images(data.root, folders.SECOND), folders.SECOND)
        if len(names) == self.num_classes and "" not in names:
            restore.warn("a class for every folder", 'labels="folders"')
            folders.switch(data, folders.SECOND, self._trainer and self._trainer.state.fn)
    has_labels = isinstance(data, ImageFolderDataModule) and data.groups is None and self.class_table is None
    differs = has_labels and with_classes and self.num_classes not in (None, data.num_classes)
    if differs and split.keep_spellings_apart(data, self.num_classes, self._trainer and self._trainer.state.fn):
        restore.warn("a class for every spelling in a table", "ignore_case=False")
    check(self, data, with_classes)


@restore.around(DecentralizedGANModule, "on_save_checkpoint")
def _save(save: Function, self: Any, checkpoint: dict[str, Any]) -> None:
    save(self, checkpoint)
    labels.save(self, checkpoint)
    split.save(self._trainer, checkpoint)


@restore.around(DecentralizedGANModule, "on_load_checkpoint")
def _load(load: Function, self: Any, checkpoint: dict[str, Any]) -> None:
    load(self, checkpoint)
    labels.load(self, checkpoint)
    split.load(self._trainer, checkpoint)


Game.__init_subclass__ = classmethod(_follow_overrides)  # type: ignore[assignment, method-assign]
RelativisticAverage.__module__ = gan.__name__  # `decgan sample` makes a checkpoint's classes of this package only
runtime_checkable(gan.GANLoss)
gan.LOSSES = losses.LOSSES = _Losses(losses.LOSSES)
restore.attribute(DecentralizedGANModule, "penalty_weight", "hparams", lambda self: self._penalty_settings[0])
restore.attribute(DecentralizedGANModule, "penalty_every_steps", "hparams", lambda self: self._penalty_settings[1])
restore.names(
    gan,
    {
        "LossPair": (LossPair, "a pair of functions"),
        "RelativisticAverage": (RelativisticAverage, "RelativisticPairing"),
        "StepReport": (StepReport, "the dictionary that a step returns"),
        "get_augment": (get_augment, "DiffAugment"),
        "get_penalty": (get_penalty, "PENALTIES"),
    },
)
