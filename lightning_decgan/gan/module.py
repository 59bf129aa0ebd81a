"""The LightningModule of a GAN. It holds the settings and Lightning's hooks, and trains under any strategy.

What the players minimise is in `objective.py`, and the step itself in `step.py`.
"""

from __future__ import annotations

import functools
import inspect
import math
import warnings
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import Any, Self, override

import numpy as np
import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler, ReduceLROnPlateau

from lightning_decgan.compat.lightning_api import (
    LightningModule,
    OptimizerLRScheduler,
    replace_logged,
    show_in_progress_bar,
)
from lightning_decgan.data import ImageDataModule, ImageFolderDataModule
from lightning_decgan.gan.augment import DiffAugment, mirror_half
from lightning_decgan.gan.capture import Capture
from lightning_decgan.gan.checks import check_networks, check_range, each_of, treats_samples_independently
from lightning_decgan.gan.ema import (
    LEAST_MOMENTUM,
    MEASURE_EVERY,
    averaged_copy,
    can_measure_statistics,
    measure_statistics,
    momentum_after,
    precisely,
    update_average,
)
from lightning_decgan.gan.losses import LossSpec, get_loss
from lightning_decgan.gan.networks.memory_format import allowing_channels_last
from lightning_decgan.gan.objective import Objective
from lightning_decgan.gan.origins import has_only_our_objective, runs_only_our_code
from lightning_decgan.gan.penalties import LazyPenalty, Penalty
from lightning_decgan.gan.replay import Replay
from lightning_decgan.gan.sampling import is_seeded, seeded
from lightning_decgan.gan.step import (
    Batch,
    Losses,
    Players,
    adversarial_loss,
    alternating_step,
    extragradient_step,
    paired_loss,
    simultaneous_step,
)
from lightning_decgan.malloc import keep_freed_memory
from lightning_decgan.optim import OptimisticAdam, OptimisticSOAP, get_optimizer
from lightning_decgan.utils.checks import check_choice, check_integer, check_number

type PenaltySpec = str | Penalty | LazyPenalty

SCHEDULES = {
    "simultaneous": simultaneous_step,
    "alternating": alternating_step,
    "extragradient": extragradient_step,
}
"""How the two players take turns within a batch."""

# These betas did better than (0.5, 0.9) with the hinge loss, the default loss, WGAN-GP and R3GAN.
DEFAULT_OPTIMIZER = functools.partial(OptimisticAdam, betas=(0.0, 0.99))

LOOK_EVERY = 50
"""Batches between two looks at the losses on a GPU, where looking waits for the device."""


class DecentralizedGANModule(LightningModule, Objective):
    """A GAN that trains under any strategy. By default both players step at once, with optimistic Adam.

    You can override :meth:`discriminator_loss`, :meth:`generator_loss`, :meth:`penalty`, :meth:`sample_latent`,
    :meth:`real_images` and :meth:`real_labels`. A subclass must call ``super()`` in Lightning's hooks.

    The "images" may be any floating-point samples ``(n, ...)``, such as rows of a table or waveforms. They must be in
    [-1, 1] if the generator ends in a tanh, as this package's do.

    Args:
        generator: Maps latents ``(n, latent_dim)`` to images. One that begins with a convolution gets
            ``(n, latent_dim, 1, 1)``. If both networks have an attribute ``num_classes``, they also get labels
            ``(n,)``, and batches are ``(images, labels)``. Training generates all classes equally often.
        discriminator: Maps images to logits ``(n, ...)``, and shares no parameter with the generator. A list of them
            shares one optimizer, and their losses and penalties are summed.
        latent_dim: The default is ``generator.latent_dim``, or no latents for a generator with an input.
        loss: A name of :data:`~lightning_decgan.gan.losses.LOSSES`, a ``GANLoss``, or a pair of callables
            ``(discriminator, generator)``.
        penalty: A name of :data:`~lightning_decgan.gan.penalties.PENALTIES`, a callable
            ``(discriminator, real, fake) -> scalar``, a :class:`~lightning_decgan.gan.penalties.LazyPenalty`, or a list
            of these.
        penalty_weight, penalty_every_steps: The penalty's weight and interval, as in ``LazyPenalty``.
        augment: A policy of :class:`~lightning_decgan.gan.augment.DiffAugment`, or a differentiable callable.
        mirror: Flip half of the real images from left to right. Leave it off for letters and the like.
        optimizer: A callable ``(params, lr=...) -> torch.optim.Optimizer``, or the name of a class in
            :mod:`lightning_decgan.optim` or :mod:`torch.optim`; each player has one. The default is
            ``OptimisticAdam`` with ``betas=(0.0, 0.99)``.
        generator_lr, discriminator_lr: The learning rates.
        lr_scheduler: A callable ``optimizer -> scheduler``. Schedulers step after every batch, also those of a
            subclass.
        generator_clip_norm, discriminator_clip_norm: Clip that network's gradient to this Euclidean norm.
        ema_decay: Decay per generator step of the averaged generator; None keeps no average.
        ema_warmup: Begin with a short memory, of decay ``(1 + n) / (10 + n)`` after n generator steps.
        generator_every_steps, discriminator_every_steps: That player steps on each n-th batch, the first included. One
            of the two must be 1.
        schedule: ``"simultaneous"``, ``"alternating"`` (the discriminator steps first), or ``"extragradient"`` (needs
            ``ExtraAdam`` or ``ExtraSGD``).
        terminate_on_nan: Raise ``FloatingPointError`` at a loss that is not finite.
        joint: Give the discriminator real and generated images in one batch, which is faster, and right if it treats
            samples independently. None finds out at the first batch.
        keep_memory: Do what the callback ``KeepMemory`` does.
        compile_networks: Use ``torch.compile``, which takes a minute or more at the start.
        cuda_graphs: On an NVIDIA GPU, replay the step from CUDA graphs. None does so only if networks, losses and
            augmentation are this package's. With True, your own Python code runs only in the first few steps, so it
            must do the same in each, and must not wait for the GPU.

    Attributes:
        batches_seen: Training batches so far, also over a resume.
        ema_generator: The averaged generator, or None.

    With DDP, players that do not always step together need ``strategy="ddp_find_unused_parameters_true"``.

    ``load_from_checkpoint(path, generator=..., discriminator=...)`` needs the networks again, and whatever else was
    given as an object. A subclass with its own ``__init__`` lists those arguments in
    ``save_hyperparameters(ignore=[...])``.

    Example:
        >>> from lightning_decgan.gan.networks import DCGANDiscriminator, DCGANGenerator
        >>> gan = DecentralizedGANModule(DCGANGenerator(image_size=8), DCGANDiscriminator(image_size=8), loss="hinge")
        >>> gan.sample(2, seed=0).shape
        torch.Size([2, 1, 8, 8])
    """

    # What the gossip strategy may copy between sites, and what it never copies between workers.
    shared_attributes: Sequence[str] = ("batches_seen", "given_as_objects", "same_for_all")
    own_attributes: Sequence[str] = (
        "own_slots",
        "class_table",  # `decgan train` keeps it the same on all workers
        "class_replay",
        "_averaged_at",
        "_capture",
        "_losses",
        "_last_finite",
        "_logit_shapes",
        "_has_checked_range",
        "_latent_axes",
        "_sigmoids",
        "joint",
    )

    def __init__(
        self,
        generator: nn.Module,
        discriminator: nn.Module | Sequence[nn.Module],
        *,
        latent_dim: int | None = None,
        loss: LossSpec = "non_saturating",
        penalty: PenaltySpec | Sequence[PenaltySpec] | None = None,
        penalty_weight: float = 10.0,
        penalty_every_steps: int = 1,
        augment: str | Sequence[str] | Callable[[Tensor], Tensor] | None = None,
        optimizer: str | Callable[..., Optimizer] = DEFAULT_OPTIMIZER,
        generator_lr: float = 2e-4,
        discriminator_lr: float = 2e-4,
        lr_scheduler: Callable[[Optimizer], LRScheduler] | None = None,
        generator_clip_norm: float | None = None,
        discriminator_clip_norm: float | None = None,
        ema_decay: float | None = 0.999,
        ema_warmup: bool = True,
        generator_every_steps: int = 1,
        discriminator_every_steps: int = 1,
        schedule: str = "simultaneous",
        terminate_on_nan: bool = True,
        joint: bool | None = None,
        keep_memory: bool = True,
        compile_networks: bool = False,
        mirror: bool = False,
        cuda_graphs: bool | None = False,
    ) -> None:
        super().__init__()
        self.automatic_optimization = False
        if isinstance(augment, Sequence) and not isinstance(augment, str):  # such as a list of Hydra's
            augment = ",".join(augment)
        if isinstance(penalty, Sequence) and not isinstance(penalty, str):
            penalty = [*penalty]
        if type(self).__init__ is DecentralizedGANModule.__init__:
            self.save_hyperparameters(*(name for name, value in locals().items() if _is_plain(value)))
        for name, value in self.hparams.items():
            if isinstance(value, np.generic):  # a checkpoint with one is not loaded by default
                self.hparams[name] = value.item()
        if isinstance(discriminator, Sequence):
            discriminator = discriminator[0] if len(discriminator) == 1 else nn.ModuleList(discriminator)
        self._takes_input = type(self).generator_input is not DecentralizedGANModule.generator_input
        check_networks(generator, discriminator, with_classes=not self._takes_input)
        self._set_inputs(generator, latent_dim, mirror)
        self._set_turns(schedule, generator_every_steps, discriminator_every_steps)
        if ema_decay is not None:
            check_number("ema_decay", ema_decay, "[0, 1)")
        for player, norm in (("generator", generator_clip_norm), ("discriminator", discriminator_clip_norm)):
            if norm is not None:
                check_number(f"{player}_clip_norm", norm, "(0, inf)")
        self.generator_clip_norm, self.discriminator_clip_norm = generator_clip_norm, discriminator_clip_norm
        self.ema_decay, self.ema_warmup = ema_decay, ema_warmup
        self.terminate_on_nan, self.keep_memory = terminate_on_nan, keep_memory
        self.compile_networks = compile_networks
        if cuda_graphs not in (None, False, True):
            raise TypeError(f"cuda_graphs must be None, True or False, found {cuda_graphs!r}")
        self.cuda_graphs = cuda_graphs
        self._capture = Capture()
        self.generator_lr, self.discriminator_lr = float(generator_lr), float(discriminator_lr)
        self._make_optimizer, self._make_scheduler = get_optimizer(optimizer), lr_scheduler
        self._joint, self.joint = joint, bool(joint)

        self.loss = get_loss(loss)
        self.relative = self.relative or getattr(self.loss, "relative", False)  # a subclass may have its own loss
        self._penalties = _lazy_penalties(penalty, penalty_weight, penalty_every_steps)
        self.augment = DiffAugment(augment) if isinstance(augment, str) else augment
        self.generator, self.discriminator = generator, discriminator
        self.ema_generator = None if ema_decay is None else averaged_copy(generator)
        self._averaged_at: int | None = None  # the batch of the run in which that was last updated
        self.batches_seen = 0
        self.class_replay = Replay()  # stands in for the images of sites that have left
        self.own_slots = ()  # with a `class_table`: the slot of each label of this site
        given = {
            "loss": loss, "penalty": penalty, "augment": augment, "optimizer": optimizer, "lr_scheduler": lr_scheduler,
        }  # fmt: skip
        defaults = inspect.signature(DecentralizedGANModule).parameters
        self._given = {name: _is_plain(value) for name, value in given.items() if value != defaults[name].default}
        self._has_checked_range, self._rates = False, ""
        self._losses: Losses = {}
        self._last_finite = "none"

    def _set_inputs(self, generator: nn.Module, latent_dim: int | None, mirror: bool) -> None:
        """Check and keep what the networks are given: latents, classes, and mirror images."""
        if self._takes_input:  # in an autoencoder or a U-Net, attributes of these two names mean something else
            self.latent_dim = 0 if latent_dim is None else check_integer("latent_dim", latent_dim, 0)
            self.num_classes = None
        else:
            latent_dim = getattr(generator, "latent_dim", None) if latent_dim is None else latent_dim
            if latent_dim is None:
                raise TypeError(
                    "latent_dim must be an integer >= 1, found None: pass the length of the generator's latents, as in"
                    " latent_dim=100, or give the generator an attribute latent_dim"
                )
            self.latent_dim = check_integer("latent_dim", latent_dim, 1)
            self.num_classes = getattr(generator, "num_classes", None)
        if mirror not in (False, True):
            raise TypeError(f"mirror must be True or False, found {mirror!r}")
        if mirror and self._takes_input:
            raise ValueError("mirror must be False for a generator with an input: flip both images in your data set")
        self.mirror = bool(mirror)

    def _set_turns(self, schedule: str, generator_every_steps: int, discriminator_every_steps: int) -> None:
        """Check and keep when each player moves."""
        check_choice("schedule", schedule, SCHEDULES)
        self.schedule = schedule
        self.generator_every_steps = check_integer("generator_every_steps", generator_every_steps, 1)
        self.discriminator_every_steps = check_integer("discriminator_every_steps", discriminator_every_steps, 1)
        if min(generator_every_steps, discriminator_every_steps) > 1:
            raise ValueError(
                "generator_every_steps or discriminator_every_steps must be 1, or nobody would move on some batches,"
                f" found {generator_every_steps} and {discriminator_every_steps}"
            )

    # What depends on the gossip strategy

    @override
    def sample_latent(self, n: int) -> Tensor:
        """Latents ``(n, latent_dim)`` from N(0, I), on the generator's device. Each worker draws different ones."""
        with self._own_random_numbers():
            return super().sample_latent(n)

    @property
    def _draws_own_latents(self) -> bool:
        """Whether the gossip strategy need not point out that the workers have one seed. Another step may draw more."""
        return type(self).training_step is DecentralizedGANModule.training_step

    def _own_random_numbers(self) -> AbstractContextManager[None]:
        """Draw differently on each worker within the block. Workers that drew alike before it do so after it."""
        if self._trainer is None or self.trainer.state.stage is None or is_seeded.get():
            return nullcontext()
        strategy = self.trainer.strategy
        if getattr(strategy, "_has_own_random_numbers", False):
            return nullcontext()
        if getattr(strategy, "is_open", False):  # ranks change there
            worker = strategy.worker  # type: ignore[attr-defined]
        elif self.trainer.world_size > 1:
            worker = strategy.worker if hasattr(strategy, "worker") else self.global_rank
        else:
            return nullcontext()
        seed = int(torch.randint(2**32, (), device="cpu"))
        return seeded((seed + worker) % 2**32, self._sampling_device)

    def _follow_absent_sites(self) -> None:
        """Replay the share of the sites that have left. With a `class_table`, its keeper names the absent classes."""
        if self.class_table is None and not self._takes_input:
            self.class_replay.follow(self, getattr(self.trainer.strategy, "absent_shares", {}))

    @override
    def before_clipping(self, optimizer: Optimizer) -> None:
        """Correct the gradients for this worker's data, if the workers have different data."""
        strategy: Any = None if self._trainer is None else self.trainer.strategy
        if getattr(strategy, "engine", None) is not None:
            strategy.engine.correct_gradients(optimizer, self.scaler)

    @override
    def more_labels(self, labels: Tensor) -> Tensor | None:
        """Random classes of all sites, if these have data of their own and this one may lack some classes."""
        if self._trainer is None or not getattr(self.trainer.strategy, "has_sites", False) or labels.ndim > 1:
            return None
        classes = self.num_classes if self.class_table is None else len(self.class_table.names)
        return torch.randint_like(labels, classes) if classes and len({*self.own_slots}) < classes else None

    @property
    def same_for_all(self) -> list[str]:
        """What the gossip strategy compares between workers, beside their networks: they must play the same game."""
        penalties = [
            f"penalty {getattr(each.function, '__name__', type(each.function).__name__)}: weight {each.weight:g},"
            f" every {each.every_steps} steps"
            for each in self._penalties
        ]
        turns = ("schedule", "generator_every_steps", "discriminator_every_steps")
        return [f"loss {type(self.loss).__name__}", *penalties, *(f"{name}: {getattr(self, name)}" for name in turns)]

    # What Lightning calls

    @override
    def forward(self, latent: Tensor, labels: Tensor | None = None) -> Tensor:
        """Images ``(n, C, H, W)`` from latents, by the generator in training."""
        return self.generate(latent, labels)

    @override
    def setup(self, stage: str) -> None:
        """Compare the networks with the data before anything is trained."""
        if getattr(self, "_compiler_ctx", None) is not None:  # set by Lightning
            raise ValueError(
                "a GAN cannot be compiled as a whole: make it with compile_networks=True, and give the module itself to"
                " the Trainer"
            )
        if self.compile_networks and stage == "fit":  # in each worker: compiled code does not travel
            self.generator.compile()
            for network in each_of(self.discriminator):
                network.compile()
        data = None if self._trainer is None else getattr(self._trainer, "datamodule", None)
        if data is not None:
            self.check_data(data)

    @override
    def configure_optimizers(self) -> OptimizerLRScheduler:
        """``[discriminator's optimizer, generator's optimizer]``, in this order, and as many schedulers, if any.

        Those that a subclass returns step after every batch too.
        """
        if "lr" in getattr(self._make_optimizer, "keywords", {}):  # of a functools.partial
            raise ValueError("optimizer must not set lr: generator_lr and discriminator_lr would override it")
        networks = ((self.discriminator, self.discriminator_lr), (self.generator, self.generator_lr))
        optimizers = [self._make_optimizer(network.parameters(), lr=lr) for network, lr in networks]
        if hasattr(optimizers[0], "extrapolate") != (self.schedule == "extragradient"):
            raise ValueError(
                "schedule='extragradient' and the optimizers ExtraAdam and ExtraSGD need each other, found"
                f" schedule={self.schedule!r} with {type(optimizers[0]).__name__}"
            )
        if self._make_scheduler is None:
            return optimizers
        schedulers = [self._make_scheduler(optimizer) for optimizer in optimizers]
        if isinstance(schedulers[0], ReduceLROnPlateau):
            raise ValueError("lr_scheduler must depend on nothing but the step, found ReduceLROnPlateau")
        # LearningRateMonitor goes by the interval; `training_step` takes the steps.
        configs: Any = [{"scheduler": scheduler, "interval": "step"} for scheduler in schedulers]
        return optimizers, configs

    @override
    def on_fit_start(self) -> None:
        """Note the learning rates that were asked for, before a checkpoint brings its own; share groups of images."""
        groups = [group for optimizer in self.trainer.optimizers[:1] for group in optimizer.param_groups]
        first = {parameter for group in groups for parameter in group["params"]}
        has_own_step = type(self).training_step is not DecentralizedGANModule.training_step
        if not has_own_step and not first.isdisjoint(self.generator.parameters()):
            raise ValueError(
                "configure_optimizers must return two optimizers, the discriminator's first, found the generator's"
                " parameters in the first"
            )
        self._rates = self._describe_rates()
        self._share_groups()

    def _share_groups(self) -> None:
        data = getattr(self.trainer, "datamodule", None)
        if isinstance(data, ImageDataModule) and data.groups is not None:
            # A machine whose folder has one image more or less finds others: those of the first worker count.
            # But groups are means of a site's images, and stay there.
            state = {} if getattr(self.trainer.strategy, "may_have_sites", False) else data.state_dict()
            data.load_state_dict(self.trainer.strategy.broadcast(state))

    @override
    def on_train_start(self) -> None:
        """Warn if a checkpoint has brought other learning rates than were asked for."""
        self._has_checked_range, self._averaged_at = False, None
        if self._trainer and getattr(self.trainer.strategy, "is_open", False):  # by now its machines are known
            self._share_groups()
        if self.keep_memory and self.device.type == "cpu":
            keep_freed_memory()
        if not hasattr(self, "_hparams_initial") and inspect.signature(type(self)).parameters:
            warnings.warn("checkpoints lack this GAN's settings: call save_hyperparameters() in __init__", stacklevel=2)
        if self._rates and (found := self._describe_rates()) != self._rates:
            warnings.warn(
                f"the learning rates are the checkpoint's, {found}, and not {self._rates}. To train with others, start"
                " from the checkpoint's weights alone (load_from_checkpoint, then fit without ckpt_path)",
                stacklevel=2,
            )

    @override
    def on_train_end(self) -> None:
        """Free the memory of the CUDA graphs."""
        self._capture.close()

    @override
    def on_fit_end(self) -> None:
        """Raise if there was nothing to train on, which Lightning takes for a finished run."""
        trainer = self.trainer
        if trainer.num_training_batches == 0 and trainer.limit_train_batches != 0:
            raise ValueError(
                "the training data must give each worker at least one batch, found none: with drop_last=True a loader"
                f" on {trainer.world_size} worker(s) needs {trainer.world_size} times its batch_size of samples"
            )

    @override
    def training_step(self, batch: Any, batch_idx: int) -> None:
        """One step of both players; logs the losses, the penalty and the mean logits of this worker."""
        real = self.real_images(batch)
        labels = self._conditions(batch, len(real))
        if not self._has_checked_range:
            check_range(self, real, labels, self.sample_latent)
            if self.trainer.ckpt_path and not self.batches_seen:  # a subclass's hooks have not saved or loaded it
                self.batches_seen = self.trainer.fit_loop.total_batch_idx
            if self._joint is None:  # in each fit anew, as layers may be in another mode
                self.joint = treats_samples_independently(self, real, labels)
            self._find_sigmoids(real, labels, warn=True)
            self._capture.open(self)
            self._has_checked_range = True
        if self.mirror:
            real = mirror_half(real)
        self._follow_absent_sites()
        real, labels = self.class_replay.mix(self, real, labels)

        optimizers: list[Optimizer] = self.optimizers()  # type: ignore[assignment]
        discriminator_optimizer = self._on_turn(optimizers[0], self.discriminator_every_steps)
        generator_optimizer = self._on_turn(optimizers[1], self.generator_every_steps)
        self._losses = {}
        self._capture.follow_changes(self)
        if discriminator_optimizer is not None or generator_optimizer is not None:
            with self._own_random_numbers():  # a subclass may draw its latents in another way
                latent = self.sample_latent(len(real))
            step = SCHEDULES[self.schedule]
            with allowing_channels_last(has_only_our_objective(self)):
                self._losses = step(self, real, latent, discriminator_optimizer, generator_optimizer, labels)
            if generator_optimizer is not None:
                self._update_ema_generator(latent, labels)
        for config in self.trainer.lr_scheduler_configs:
            if not isinstance(config.scheduler, ReduceLROnPlateau):  # whoever uses one knows when
                config.scheduler.step()

        self.batches_seen += 1
        if real.device.type == "cpu" or self.batches_seen % LOOK_EVERY == 0:
            self._check_losses()
            shown = {name: float(loss) for name, loss in self._losses.items() if name in ("d_loss", "g_loss")}
            show_in_progress_bar(self.trainer, shown)
        for name, loss in self._losses.items():
            if not (self._capture.is_active and replace_logged(self.trainer, name, loss)):
                self.log(name, loss, batch_size=len(real))

    @override
    def _run_passes(self, batch: Batch, players: Players) -> Losses:
        if self._capture.is_active:
            return self._capture.run_passes(self, batch, players)
        return super()._run_passes(batch, players)

    def gossip_lr_power(self, optimizer: Optimizer) -> float:
        """The power of the number of workers that scales an optimizer's steps under gossip.

        With SOAP, the full factor helps the generator, and any factor harms the discriminator. With Adam at a
        well-chosen learning rate, both learn best without one.
        """
        is_generators = not {*self.generator.parameters()}.isdisjoint(optimizer.param_groups[0]["params"])
        return 0.5 if is_generators and isinstance(optimizer, OptimisticSOAP) else 0.0

    @property
    def may_skip_steps(self) -> bool:
        """Whether no code of the user's runs in a step, so that a slower worker of a gossip run may skip steps."""
        return runs_only_our_code(self)

    def _update_ema_generator(self, latent: Tensor, labels: Tensor | None) -> None:
        """Let the averaged generator follow a step that was taken with these latents and labels."""
        if self.ema_generator is None or self.ema_decay is None:
            return
        updates = self.batches_seen // self.generator_every_steps
        # A young average has a short memory, as TensorFlow's ExponentialMovingAverage with num_updates.
        most = (1 + updates) / (10 + updates) if self.ema_warmup else 1.0
        decay = min(self.ema_decay, most) ** self._turns_since_average()
        measures = type(self).generate is Objective.generate and can_measure_statistics(self.generator, self.ema_decay)
        update = functools.partial(update_average, self.ema_generator, self.generator, with_statistics=not measures)
        if self._capture.is_active:
            on_device = torch.full((), decay, dtype=torch.float64, device=self.device)
            self._capture.run(("average", measures), update, on_device)
        else:
            update(decay)
        if not measures or updates % MEASURE_EVERY:
            return
        if labels is not None and (more := self.more_labels(labels)) is not None:  # the mixture of the training
            latent, labels = torch.cat([latent, latent]), torch.cat([labels, more])
        momentum, arguments = momentum_after(updates), self._arguments_for(self.ema_generator, latent, labels)
        measure = functools.partial(measure_statistics, self.ema_generator, momentum)
        if self._capture.is_active and momentum == LEAST_MOMENTUM:  # a graph would keep an earlier one
            self._capture.run("statistics", measure, *arguments)
        else:
            measure(*arguments)

    def _turns_since_average(self) -> int:
        """The generator's steps since the average was last updated, with those that a slower worker has skipped."""
        before, self._averaged_at = self._averaged_at, self.trainer.fit_loop.total_batch_idx
        return 1 if before is None else max((self._averaged_at - before) // self.generator_every_steps, 1)

    @override
    @torch.no_grad()
    def validation_step(self, batch: Any, batch_idx: int, dataloader_idx: int = 0) -> None:
        """Log both losses on a batch, without penalty, as ``val/...``."""
        real = self.real_images(batch)
        with seeded(batch_idx + (self.global_rank << 32), self._sampling_device):
            labels = self._conditions(batch, len(real))
            if self.discriminator.training not in self._sigmoids:
                self._find_sigmoids(real, labels, warn=False)
            fake = self.generate(self.sample_latent(len(real)), labels)
            if self.mirror:
                real = mirror_half(real)
            real_logits, fake_logits = self.discriminate(real, labels), self.discriminate(fake, labels)
        losses = {
            "val/d_loss": adversarial_loss(self, "discriminator_loss", real_logits, fake_logits),
            "val/g_loss": adversarial_loss(
                self, "generator_loss", fake_logits, *([real_logits] if self.relative else [])
            ),
            "val/d_real": real_logits.mean(),
            "val/d_fake": fake_logits.mean(),
        }
        if (paired := paired_loss(self, real, fake, labels)) is not None:
            losses["val/paired_loss"] = paired
        self.log_dict(losses, batch_size=len(real), sync_dist=True)

    @override
    def on_save_checkpoint(self, checkpoint: dict[str, Any]) -> None:
        """Save the count of batches, and refuse weights that are not finite: a good checkpoint must not be replaced."""
        buffers = dict(self.named_buffers(remove_duplicate=False))
        for name, value in checkpoint["state_dict"].items() if self.terminate_on_nan else ():
            if not isinstance(value, Tensor):
                continue
            if bool((value.isnan() if name in buffers else ~value.isfinite()).any()):  # masks hold infinities
                raise FloatingPointError(
                    f"{name} holds values that are not finite: this checkpoint is not written, and earlier ones are"
                    " kept (terminate_on_nan=False would go on)"
                )
        checkpoint["batches_seen"] = self.batches_seen
        checkpoint["given_as_objects"] = [name for name, is_plain in self._given.items() if not is_plain]

    @override
    def on_load_checkpoint(self, checkpoint: dict[str, Any]) -> None:
        """Restore the count of batches, on which the players' turns depend."""
        self.batches_seen = int(checkpoint.get("batches_seen", 0))
        if missing := [name for name in checkpoint.get("given_as_objects", ()) if name not in self._given]:
            warnings.warn(f"a checkpoint keeps no objects: give {' and '.join(missing)} again", stacklevel=2)
        is_of_first_release = "batches_seen" in checkpoint and "given_as_objects" not in checkpoint
        has_folder = isinstance(getattr(self._trainer, "datamodule", None), ImageFolderDataModule)
        # `decgan train`, whose checkpoints have the entry "decgan", adapts to the difference and says so.
        if (is_of_first_release or checkpoint.get("folder_reader") == 1) and has_folder and "decgan" not in checkpoint:
            warnings.warn(
                "version 0.1.0 began this run, and held other images back: some validation images may have been trained"
                " on. If names of classes have accents, check their order, and correct it with class_order",
                stacklevel=2,
            )

    @property
    @override
    def scaler(self) -> torch.amp.GradScaler | None:
        """The loss scaler of 16-bit mixed precision, None with any other precision."""
        return None if self._trainer is None else getattr(self._trainer.precision_plugin, "scaler", None)

    @override
    def _apply(self, fn: Callable[[Tensor], Tensor], recurse: bool = True) -> Self:
        # The average stays in single precision, also when Lightning converts the module to half.
        average, self.ema_generator = self.ema_generator, None
        super()._apply(fn, recurse)
        self.ema_generator = average
        if average is not None and recurse:
            average._apply(precisely(fn))
        return self

    def _on_turn(self, optimizer: Optimizer, every_steps: int) -> Optimizer | None:
        """The optimizer, if its player moves on this batch; a frozen player never does."""
        trained = any(parameter.requires_grad for group in optimizer.param_groups for parameter in group["params"])
        return optimizer if trained and self.batches_seen % every_steps == 0 else None

    def _describe_rates(self) -> str:
        """The learning rates at the first step, and where their schedule ends."""
        schedulers = [config.scheduler for config in self.trainer.lr_scheduler_configs]
        groups = [group for optimizer in self.trainer.optimizers for group in optimizer.param_groups]
        name = "initial_lr" if schedulers else "lr"  # the first may be left from an earlier run
        rates = " and ".join(f"{float(group.get(name, group['lr'])):g}" for group in groups)
        names = ("total_iters", "T_max", "total_steps")  # of a schedule's end, in torch
        ends = [getattr(each, name) for each in schedulers for name in names if hasattr(each, name)]
        return f"{rates} until step {ends[0]}" if ends else rates

    def _check_losses(self) -> None:
        """Raise if one of the last losses is not finite."""
        if not self.terminate_on_nan or not self._losses:
            return
        losses = {name: float(loss) for name, loss in self._losses.items()}
        described = ", ".join(f"{name} {loss:.4g}" for name, loss in losses.items()) + f" (batch {self.batches_seen})"
        if not all(math.isfinite(loss) for loss in losses.values()):
            raise FloatingPointError(
                f"a loss is not finite: {described}; the last finite ones: {self._last_finite}. Lower learning rates, a"
                " penalty, spectral normalization or clipping may help (terminate_on_nan=False would go on)"
            )
        self._last_finite = described

    on_validation_start = on_train_epoch_end = _check_losses  # before the model is evaluated and saved


def _lazy_penalties(penalty: Any, weight: float, every_steps: int) -> list[LazyPenalty]:
    """Return a list of penalties, in which those without a weight and an interval of their own have these."""
    penalties = [one for one in (penalty if isinstance(penalty, list) else [penalty]) if one is not None]
    return [one if isinstance(one, LazyPenalty) else LazyPenalty(one, weight, every_steps) for one in penalties]


def _is_plain(value: object) -> bool:
    """Whether a checkpoint keeps a setting as it is."""
    if isinstance(value, list | tuple):
        return all(isinstance(one, str) for one in value)
    return value is None or isinstance(value, str | int | float | np.generic)
