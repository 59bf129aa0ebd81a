"""How close generated images are to real ones, measured at every validation of anybody's Trainer."""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable, Iterator, Mapping, Sized
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils._pytree import tree_leaves
from torch.utils.data import BatchSampler, DataLoader, DistributedSampler, Subset

from lightning_decgan.callbacks.batches import find_callback, gather_rows, training_batches
from lightning_decgan.callbacks.sample_grid import Sampler, check_sampler, conditions_of, draw, undisturbed, validated
from lightning_decgan.compat.lightning_api import Callback, LightningModule, Trainer, TrainerFn, rank_zero_warn
from lightning_decgan.gan import DecentralizedGANModule
from lightning_decgan.gan.batches import IMAGE_KEYS, described
from lightning_decgan.gan.sampling import in_proportion
from lightning_decgan.metrics import ClassifierFeatures, Fidelity
from lightning_decgan.metrics.cache import digest
from lightning_decgan.metrics.fidelity import score
from lightning_decgan.utils.checks import check_integer


def images_of(batch: Any) -> Tensor:
    """The images of a batch: the batch itself, its first element, or an entry of a dictionary.

    That entry is the first of `"images"`, `"image"`, `"pixel_values"` and `"img"`.

    Example:
        >>> images_of((torch.zeros(2, 1, 8, 8), torch.tensor([3, 4]))).shape
        torch.Size([2, 1, 8, 8])
    """
    found = batch
    if isinstance(batch, list | tuple) and batch:
        found = batch[0]
    elif isinstance(batch, Mapping):
        found = next((batch[key] for key in IMAGE_KEYS if key in batch), None)
    if not isinstance(found, Tensor):
        raise TypeError(
            "a batch must be a tensor of images, a tuple or list that begins with one, or a dictionary with 'image' or "
            f"'images', found {described(batch)}: give FidelityCallback(images=...) a function that returns them"
        )
    return found


def is_mirrored(module: LightningModule) -> bool:
    """Whether the module is a GAN that learns its images both ways round."""
    return isinstance(module, DecentralizedGANModule) and module.mirror


def has_same_network_as_first_release(features: str | None) -> bool:
    """Whether scores of version 0.1.0 on these features still count. It trained another classifier than today's."""
    return features is not None and not features.endswith("_cnn")


class FidelityCallback(Callback):
    """Logs distances between generated and real images under `fidelity/<features>/...` at every validation.

    The real images are those of the validation batches, and a conditional GAN draws with their labels or inputs. With
    the module's `mirror=True`, they also count flipped. Callbacks can watch the first FidelityCallback's scores by
    their short names, as in `EarlyStopping(monitor="frechet_distance")`. `Trainer(num_sanity_val_steps=-1)` also scores
    the untrained model.

    Where machines may have data of their own, as under `decgan run`, no features leave a worker. The first worker of
    each site then scores all of that site's images, and the logged mean is weighted by their numbers. With
    `data="shared"` all workers divide that work.

    Args:
        features: a network `images in [-1, 1] -> (n, num_features)`.
        samples: images generated for a score, over all workers together.
        batch_size: images generated at a time.
        seed: of the latents, which are the same every time.
        sample: as for `SampleGrid`.
        images: takes the real images out of a batch; default: the module's `real_images`, or else `images_of`.
        min_real_images: fill the validation images up to this number from the DataModule's `train_dataset`. A few
            hundred cannot rank good models, but copying the added images then lowers the score.
        **fidelity: settings of `Fidelity`. `reset_real_features=False` saves time.

    Attributes:
        history: one `{"step": batches, "frechet_distance": ..., ...}` a measurement; it survives a resume.

    Raises:
        ValueError: when training starts, if there are fewer validation images than a score needs.

    Example:
        >>> from lightning_decgan.data import DigitsDataModule
        >>> from lightning_decgan.metrics import train_classifier_features
        >>> features = train_classifier_features(DigitsDataModule(), epochs=1)
        >>> callback = FidelityCallback(features, samples=512)
        >>> callback.features_name
        'digits_cnn'
    """

    shared_attributes = ("history",)

    def __init__(
        self,
        features: nn.Module,
        samples: int = 1024,
        batch_size: int = 256,
        seed: int = 0,
        sample: Sampler | None = None,
        images: Callable[[Any], Tensor] | None = None,
        min_real_images: int = 0,
        **fidelity: Any,
    ) -> None:
        super().__init__()
        self.samples = check_integer("samples", samples, 2)
        self.batch_size = check_integer("batch_size", batch_size, 1)
        self.seed = check_integer("seed", seed, 0)
        self.sample = sample
        self.images = images
        self.min_real_images = check_integer("min_real_images", min_real_images, 0)
        self.fidelity = Fidelity(features, **fidelity)
        vars(self.fidelity)["has_renewed_features"] = True  # the strategy need not keep those of workers that leave
        self._may_shrink_subsets = "kernel_subset_size" not in fidelity
        self._settings = self.fidelity.settings  # for as many images as they need
        if self.samples < self.fidelity.settings.kernel_subset_size:
            raise ValueError(
                f"samples must be at least kernel_subset_size={self.fidelity.settings.kernel_subset_size}, "
                f"found {self.samples}: draw more, or score smaller subsets"
            )
        self.history: list[dict[str, float]] = []
        self._real_place = (0, 0)  # among how many workers the known real images were split, and this one's rank
        self._needs_real, self._is_resumed = True, False
        self._scores_apart = False
        self._is_mean_of_sites = False
        self._mirrors = False
        self._real_labels: list[Tensor] = []  # of the same images: their labels, or the generator's inputs

    @property
    def features_name(self) -> str:
        """The feature network's name, which every score is called after."""
        return self.fidelity.features_name

    @property
    def scores_before(self) -> dict[str, float] | None:
        """The scores of the untrained model, if Lightning's sanity check has measured them."""
        return _scores(self.history[0]) if self.history and not self.history[0]["step"] else None

    @property
    def scores(self) -> dict[str, float] | None:
        """The last scores measured."""
        return _scores(self.history[-1]) if self.history else None

    @property
    def state_key(self) -> str:
        """A resumed run does not take over scores of other features, or with another setting of `mirror`."""
        if self._mirrors:
            return self._generate_state_key(features=self.features_name, mirror=True)
        return self._generate_state_key(features=self.features_name)

    def state_dict(self) -> dict[str, Any]:
        """The history, so that a resumed run still knows where it began."""
        return {"history": self.history}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Takes the history back."""
        self._is_resumed = True
        if len(state_dict["history"]) > len(self.history):  # else an earlier checkpoint is tested after `fit`
            self.history = [dict(entry) for entry in state_dict["history"]]

    def setup(self, trainer: Trainer, pl_module: LightningModule, stage: str) -> None:
        """Checks that there is something to draw from."""
        check_sampler("FidelityCallback", pl_module, self.sample)
        self._mirrors = is_mirrored(pl_module)
        datamodule = trainer.datamodule  # type: ignore[attr-defined]  # set by one of Trainer's parts
        if self.min_real_images and not hasattr(datamodule, "train_dataset"):
            raise ValueError(f"min_real_images needs a DataModule with a train_dataset, found {datamodule!r}")
        if stage == "fit":
            self.history, self._is_resumed = [], False  # a resumed run gets its own back after this
        self.fidelity.real_features = []  # `validate` may have been given other images than `fit`

    def check_real_images(self, count: int) -> None:
        """Refuses fewer validation images, of all workers together, than the scores need."""
        settings = self._settings
        if self._may_shrink_subsets:
            settings = replace(settings, kernel_subset_size=max(2, min(count, settings.kernel_subset_size)))
        settings.check_counts(count, self.samples)
        self.fidelity.settings = settings

    def on_train_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Counts the validation images: the first validation may be hours away."""
        self._count_real_images(trainer)

    def on_train_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Leaves the GPU."""
        self.fidelity.cpu()

    def on_validation_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Leaves the GPU after `Trainer.validate` too."""
        if trainer.state.fn != TrainerFn.FITTING:
            self.fidelity.cpu()

    def on_validation_epoch_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Forgets the last measurement's images; the real ones too if they are split among other workers now."""
        self._count_real_images(trainer)
        self.fidelity.to(pl_module.device)
        self.fidelity.reset()
        was_apart = self._scores_apart
        if hasattr(strategy := trainer.strategy, "may_have_sites") and not self._passes_over(trainer):
            self._scores_apart = strategy.reduce_boolean_decision(strategy.may_have_sites, all=False)
        if not self._scores_apart:
            self._agree_on_network(trainer)
        # Fewer workers share the validation images once some are lost; if others have come as well, ranks have moved.
        sampler = getattr(_first_loader(trainer), "sampler", None)
        place = getattr(sampler, "num_replicas", trainer.world_size), getattr(sampler, "rank", trainer.global_rank)
        has_features = bool(self.fidelity.real_features) or self._leaves_score_to_first(trainer)
        is_kept = place == self._real_place and has_features and was_apart == self._scores_apart
        # All keep theirs or none: at their own pace workers may get other shares each time.
        if not (is_kept if trainer.sanity_checking else trainer.strategy.reduce_boolean_decision(is_kept)):
            self.fidelity.real_features = []
        self._real_place = place
        self._needs_real = not self.fidelity.real_features
        if self._needs_real:
            self._real_labels = []

    def on_validation_batch_end(
        self,
        trainer: Trainer,
        pl_module: LightningModule,
        outputs: Any,
        batch: Any,
        batch_idx: int,
        dataloader_idx: int = 0,
    ) -> None:
        """Takes this worker's real images; of several validation loaders the first counts."""
        if self._passes_over(trainer) or self._reads_for_site(trainer):
            return
        if dataloader_idx == 0 and self._needs_real:
            self._take_real(pl_module, batch, is_first=batch_idx == 0)

    def on_validation_epoch_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Draws this worker's share, computes over all workers, and logs."""
        if self._passes_over(trainer):
            return
        measure = self._score_apart if self._scores_apart else self._score_together
        scores = {name: float(value) for name, value in measure(trainer, pl_module).items()}
        self.fidelity.reset()
        self.history.append({"step": training_batches(trainer), **scores})
        # equal on every worker already; sync_dist says so to Lightning, at a moment when all workers meet anyway
        how: dict[str, Any] = {"on_step": False, "on_epoch": True, "batch_size": 1, "sync_dist": True}
        for name, value in scores.items():
            logged = torch.tensor(value, device=pl_module.device, dtype=torch.float32)
            shown = name == "frechet_distance"
            pl_module.log(f"fidelity/{self.features_name}/{name}", logged, prog_bar=shown, **how)
            if find_callback(trainer, FidelityCallback) is self:  # Lightning would log the mean of two
                pl_module.log(name, logged, logger=False, **how)

    def _score_together(self, trainer: Trainer, pl_module: LightningModule) -> dict[str, float]:
        """Return the scores of all workers' features; a collective."""
        self._take_own_share(trainer, pl_module)
        # The scores' collectives are torchmetrics' own: who was lost while validating must not be waited for in them.
        trainer.strategy.barrier("FidelityCallback: everybody has drawn")
        before, settings = self._real_place[0], self.fidelity.settings
        if trainer.world_size < before:  # the images of whoever was lost are missing
            size = max(2, settings.kernel_subset_size // before * trainer.world_size)
            self.fidelity.settings = replace(settings, kernel_subset_size=size)
        found: dict[str, float] = self.fidelity.compute()
        self.fidelity.settings = settings
        return found

    def _score_apart(self, trainer: Any, pl_module: LightningModule) -> dict[str, float]:
        """Return the weighted mean of the scores that workers find for their own images; a collective."""
        workers = trainer.world_size
        self._take_own_share(trainer, pl_module)
        real, fake = (sum(map(len, each)) for each in (self.fidelity.real_features, self.fidelity.fake_features))
        reports = trainer.strategy.gather_values([real, _own_scores(self.fidelity, min(real, fake))])
        found = [(count, scores) for count, scores in reports if scores]
        if not found and len(reports) < workers:  # the only worker that scored is lost, so the next one takes over
            self.fidelity.reset()
            self._needs_real = not self.fidelity.real_features
            return self._score_apart(trainer, pl_module)
        if not found:
            raise ValueError(f"scores need at least 2 real and 2 generated images on a worker, found {real} and {fake}")
        self._is_mean_of_sites = len(found) > 1
        total = sum(count for count, _ in found)
        return {name: sum(count * scores[name] for count, scores in found) / total for name in found[0][1]}

    def _reads_for_site(self, trainer: Trainer) -> bool:
        """Whether one worker reads all of a site's images. Only a `DistributedSampler` tells which these are."""
        return self._scores_apart and isinstance(_sampler_of(_first_loader(trainer)), DistributedSampler)

    def _leaves_score_to_first(self, trainer: Any) -> bool:
        return self._reads_for_site(trainer) and trainer.strategy.place_in_site[0] > 0

    def _take_own_share(self, trainer: Any, pl_module: LightningModule) -> None:
        """Complete the features of this worker's real images, and add those of generated ones; a collective."""
        first, end = self._own_samples(trainer)
        if self._leaves_score_to_first(trainer):
            self.fidelity.real_features = []
            return
        count, seed = end - first, self.seed * trainer.world_size + trainer.global_rank
        batches: list[Iterator[Any]] = []
        if self._reads_for_site(trainer):
            _, site_size = trainer.strategy.place_in_site
            count, seed = self.samples * site_size // trainer.world_size, self.seed + trainer.global_rank
            batches += [_all_batches(trainer, site_size)] if self._needs_real else []
        else:
            self._drop_repeated(_first_loader(trainer))
        if self._needs_real and self.min_real_images:
            batches.append(self._filling_batches(trainer))
        for number, batch in enumerate(itertools.chain(*batches)):
            on_device = trainer.strategy.batch_to_device(pl_module._on_before_batch_transfer(batch))
            self._take_real(pl_module, on_device, is_first=number == 0)
        self._draw(trainer, pl_module, count, seed)

    def _draw(self, trainer: Any, pl_module: LightningModule, samples: int, seed: int) -> None:
        labels = in_proportion(torch.cat(self._real_labels), samples) if self._real_labels else None
        earlier = trainer.callbacks[: trainer.callbacks.index(self)]  # for which the validation has ended
        with validated(pl_module, earlier), undisturbed(pl_module, seed):
            for start in range(0, samples, self.batch_size):
                count = min(self.batch_size, samples - start)
                images = draw(pl_module, count, self.sample, None if labels is None else labels[start : start + count])
                self.fidelity.update(images.to(pl_module.device), real=False)

    def _take_real(self, pl_module: LightningModule, batch: Any, is_first: bool) -> None:
        gan = pl_module if isinstance(pl_module, DecentralizedGANModule) else None
        take = self.images or (gan.real_images if gan else images_of)
        real = take(batch)
        if not gan and is_first and bool((real >= 0).all()):  # a GAN of ours has looked at its own
            rank_zero_warn(
                "FidelityCallback scores images in [-1, 1], and no real one has a value below 0: if yours are in"
                " [0, 1], scale both kinds by its arguments images and sample"
            )
        if self._mirrors:  # both ways round, so that the score does not depend on how the images are split
            real = torch.stack([real, real.flip(-1)], 1).flatten(0, 1)
        self.fidelity.update(real.to(pl_module.device), real=True)
        if gan and self.sample is None:
            # An input may be made at random, as a mask is. That takes none of the training's random numbers.
            with undisturbed(gan, self.seed + len(self._real_labels)):
                conditions = conditions_of(gan, batch)
            if conditions is not None:
                self._real_labels.append(conditions.cpu() if gan._takes_input else conditions)  # inputs may be large

    def _filling_batches(self, trainer: Trainer) -> Iterator[Any]:
        """Return this worker's share of the training images that fill the real ones up. They are spread evenly."""
        held_back = _first_loader(trainer)
        images = trainer.datamodule.train_dataset  # type: ignore[attr-defined]
        missing = min(self.min_real_images - len(held_back.dataset), len(images))
        rows = [number * len(images) // missing for number in range(missing)]
        if not self._scores_apart:
            rows = rows[trainer.global_rank :: trainer.world_size]
        # Without a generator of its own, a loader would draw one of the training's random numbers.
        loader = DataLoader(
            Subset(images, rows), self.batch_size, collate_fn=held_back.collate_fn, generator=torch.Generator()
        )
        with torch.device("cpu"):  # it draws its seed on the default device, which must be its generator's
            return iter(loader)

    def _own_samples(self, trainer: Trainer) -> tuple[int, int]:
        """The range of generated images that this worker draws. A slower worker draws as few as it validates on."""
        shares = [1] * trainer.world_size
        if _is_split_by_pace(loader := _first_loader(trainer)):
            shares = [int(share) for share in gather_rows(trainer, [len(loader.sampler)])[:, 0]]
        worker = trainer.global_rank  # only now: a worker may have been lost meanwhile
        first, end = (self.samples * sum(shares[:count]) // sum(shares) for count in (worker, worker + 1))
        return first, end

    def _agree_on_network(self, trainer: Trainer) -> None:
        """Classifiers that each machine has trained differ if they round differently: the first worker's counts."""
        network, strategy = self.fidelity.network, trainer.strategy
        if isinstance(network, ClassifierFeatures) and not self._passes_over(trainer):
            weights = {name: tensor.cpu() for name, tensor in network.state_dict().items()}
            # Their names do not count, which are those of folders. Where data has other classes, each keeps its own.
            bits, shapes = digest(weights), [tuple(tensor.shape) for tensor in weights.values()]
            first_bits, first_shapes = strategy.broadcast((bits, shapes))
            are_alike = strategy.reduce_boolean_decision(bits == first_bits)
            if not are_alike and strategy.reduce_boolean_decision(shapes == first_shapes):
                network.load_state_dict(strategy.broadcast(weights))
                self.fidelity.real_features = []

    def _count_real_images(self, trainer: Trainer) -> None:
        """Check how many will be seen, where the loader tells it."""
        self._may_shrink_subsets |= bool(trainer.fast_dev_run)  # type: ignore[attr-defined]  # which sees one batch
        loader = _first_loader(trainer)
        images, batch_size = getattr(loader, "dataset", None), getattr(loader, "batch_size", None)
        # A BatchSampler in the place of a sampler asks a data set of single images for many at once.
        are_single = not _has_ready_batches(loader) or isinstance(getattr(loader, "sampler", None), BatchSampler)
        if isinstance(images, Sized) and are_single and not _is_split_by_pace(loader):
            batches = trainer.num_val_batches[0] if trainer.num_val_batches else math.inf
            self.check_real_images(int(min(len(images), batches * (batch_size or math.inf) * trainer.world_size)))

    def _drop_repeated(self, loader: Any) -> None:
        """Forget the images that Lightning's sampler has repeated, to give all workers as many."""
        sampler = None if _has_ready_batches(loader) or _is_split_by_pace(loader) else getattr(loader, "sampler", None)
        if self._needs_real and self.fidelity.real_features and isinstance(sampler, DistributedSampler):
            own = len(range(sampler.rank, len(sampler.dataset), sampler.num_replicas))  # type: ignore[arg-type]
            rows = 2 * own if self._mirrors else own
            self.fidelity.real_features = [torch.cat(list(self.fidelity.real_features))[:rows]]
            self._real_labels = [torch.cat(self._real_labels)[:own]] if self._real_labels and own else []

    def _passes_over(self, trainer: Trainer) -> bool:
        """Whether this is a sanity check on a part of the images, or one of a resumed run, which has its scores."""
        if not trainer.sanity_checking:
            return False
        if getattr(trainer.strategy, "is_outside", False):  # it is about to join a run, and gets the scores of that
            return True
        # Not by numbers of batches, which workers may have different ones of: all must decide alike.
        return trainer.num_sanity_val_steps != math.inf or bool(self.history) or self._is_resumed

    def on_load_checkpoint(self, trainer: Trainer, pl_module: LightningModule, checkpoint: dict[str, Any]) -> None:
        """Finds the history of version 0.1.0, which saved it under the name of the class alone."""
        states, name = checkpoint.get("callbacks", {}), type(self).__qualname__
        if name in states and has_same_network_as_first_release(self.features_name):
            states.setdefault(self.state_key, states[name])


def _own_scores(fidelity: Fidelity, images: int) -> dict[str, float]:
    """Return the scores of this worker's features, given the `images` that it has of each kind; {} for too few."""
    settings = fidelity.settings
    if images < max(2, settings.inception_splits):
        return {}
    settings = replace(settings, kernel_subset_size=min(settings.kernel_subset_size, images))
    return score(torch.cat([*fidelity.real_features]), torch.cat([*fidelity.fake_features]), fidelity.network, settings)


def _sampler_of(loader: Any) -> Any:
    return getattr(getattr(loader, "batch_sampler", None), "sampler", getattr(loader, "sampler", None))


def _all_batches(trainer: Trainer, workers: int) -> Iterator[Any]:
    """Return the validation batches that this many workers see together."""
    loader = _first_loader(trainer)
    order = _sampler_of(loader).dataset  # the images, or else Lightning's list of what the user's sampler yields
    rows = [place if order is loader.dataset else order[place] for place in range(len(order))]
    whole = DataLoader(
        loader.dataset,
        None if _has_ready_batches(loader) else getattr(loader.batch_sampler, "batch_size", 1),
        sampler=rows,
        num_workers=loader.num_workers,
        collate_fn=loader.collate_fn,
        worker_init_fn=loader.worker_init_fn,
        multiprocessing_context=loader.multiprocessing_context,
        generator=torch.Generator(),  # or it would draw one of the training's random numbers
    )
    limit = trainer.limit_val_batches
    batches = limit * workers if isinstance(limit, int) else max(1, int(limit * len(whole)))
    with torch.device("cpu"):  # it draws its seed on the default device, which must be its generator's
        return itertools.islice(whole, batches)


def _first_loader(trainer: Trainer) -> Any:
    return next(iter(tree_leaves(trainer.val_dataloaders)), None)


def _is_split_by_pace(loader: Any) -> bool:
    """Whether the gossip strategy has given this worker a share of the images that fits its pace, and none twice."""
    return getattr(getattr(loader, "sampler", None), "share", None) is not None


def _has_ready_batches(loader: Any) -> bool:
    """Whether its data set has whole batches in the place of images, as with `batch_size=None`."""
    return getattr(loader, "batch_sampler", True) is None


def _scores(entry: dict[str, float]) -> dict[str, float]:
    return {name: value for name, value in entry.items() if name != "step"}
