"""`Node`: decentralized training for a plain PyTorch loop. It is a thin front end of `engine/`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Self

from torch.nn import Module
from torch.optim import Optimizer

from lightning_decgan.engine import plain_loop
from lightning_decgan.engine.costs import Advice
from lightning_decgan.engine.driver import LoopDriver
from lightning_decgan.engine.same_start import SameStart
from lightning_decgan.gossip.seeding.own_numbers import OwnNumbers
from lightning_decgan.gossip.settings import Settings


class Node:
    """One worker of a decentralized run, for a plain PyTorch loop under `decgan run` or torchrun.

    Creating a node connects this process to the other workers, and gives the module the first worker's weights. If the
    run has already begun, the node loads the weights, optimizers and schedulers of a running worker. Afterwards
    `torch.distributed` works.

    Args:
        module: the model to train; for a GAN, a `ModuleList` of both networks.
        optimizers: the optimizers that train the module.
        schedulers: the learning rate schedulers. Your loop steps them; the node does so for the steps that it skips.
        **settings: arguments of `DecentralizedGossipStrategy`: `pace`, `topology`, `compression`, `gossip_every`,
            `outer`, `rounds`, `overlap`, `max_delay`, `buffers`, `seed`, `timeout`, `world_timeout`, `on_failure`,
            `min_workers`, `max_mbit`, `lr_scale`, `slow_momentum`, `data`, `site_weight`, `site_per_worker`,
            `site_correction`, `shared_attributes`, `own_attributes`, `group_devices`.

    Raises:
        PeerError: from any method, if this worker has been evicted for good, or the run has ended without it.

    Example:
        >>> import torch
        >>> model = torch.nn.Linear(2, 1)
        >>> optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        >>> with Node(model, [optimizer]) as node:
        ...     while node.progress < 100:
        ...         optimizer.zero_grad()
        ...         model(torch.randn(8, 2)).square().mean().backward()
        ...         optimizer.step()
        ...         node.step()
        >>> node.progress, node.rank, node.world_size
        (100, 0, 1)
    """

    def __init__(
        self, module: Module, optimizers: Sequence[Optimizer], schedulers: Sequence[Any] = (), **settings: Any
    ) -> None:
        if isinstance(optimizers, Optimizer) or not all(hasattr(optimizer, "param_groups") for optimizer in optimizers):
            raise TypeError(f"optimizers must be a list such as [optimizer], found {type(optimizers).__name__}")
        checked_settings = Settings(**settings)
        self._loop = plain_loop.PlainLoop(module, optimizers, schedulers)
        connection = self._connection = plain_loop.connect(checked_settings)
        connection.begin_session()
        sites = connection.sites
        sites.sharing(module).declarations.check()  # before anything is sent
        sites.start_alike(module)
        self._same_start = SameStart(connection, may_skip=checked_settings.pace == "own", counts_steps=False)
        self._same_start.add(parameter for parameter in module.parameters() if parameter.requires_grad)
        self._driver = LoopDriver(self._loop, connection, self._same_start)
        self.engine = self._driver.engine
        self._has_joined = connection.world.is_outside
        self._driver.begin(Advice())
        self._numbers = OwnNumbers(lambda: (connection.worker, self.engine.steps))

    @property
    def progress(self) -> int:
        """The number of steps that the run has done, including those that this worker has skipped."""
        return self._driver.progress

    @property
    def rank(self) -> int:
        """This worker's rank among the present workers; rank 0 should log and save. It changes only in `step`."""
        return self._connection.world.rank

    @property
    def world_size(self) -> int:
        """How many workers take part. It changes only in `step`."""
        return self._connection.world.size

    def step(self, samples: int = 1) -> None:
        """Gossip, and begin the next step. Call this after each batch, when all optimizers have stepped.

        Args:
            samples: the size of the batch. It matters only if workers have different batch sizes.
        """
        self._numbers.begin()
        self._driver.end_step(samples)
        self._driver.begin_step()

    def correct_gradients(self, optimizer: Optimizer, scaler: Any = None) -> None:
        """Correct the gradients for this site's data now, and not in the step.

        Call this before you clip them with code of your own. torch's functions for clipping do not need it.

        Args:
            optimizer: the optimizer that is about to step.
            scaler: a `GradScaler` that has not unscaled these gradients yet, if any.
        """
        self.engine.correct_gradients(optimizer, scaler)

    def average(self) -> None:
        """Give the module the mean of all workers; all must call this at the same `progress`."""
        self.engine.average()

    def state_dict(self) -> dict[str, Any]:
        """Return what this worker needs to resume: the state of the module, optimizers, schedulers and gossip.

        The result holds only tensors and plain values. The tensors are not copied, so further training changes them.
        """
        return self._driver.state_dict()

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Resume from the `state_dict` of any worker; all workers must call this before the first step.

        A worker that has joined a run in progress has received a newer state, and takes only what stays at its site.
        """
        if self._has_joined:
            self._loop.load_own_part(state["state_dict"])
            return
        self._loop.load_state_dict(state)
        self._same_start.tell(self._loop.optimizers(), self._loop.steps)
        self._driver.resume_gossip(state)
        self._numbers.follow_resume()

    def close(self) -> None:
        """End the training, and give the module the mean of all workers. All workers must call this."""
        try:
            self._driver.wait_for_group()
            self.engine.end()
            self.average()
            self.engine.warn_if_apart()
        finally:
            self._release()

    def _release(self) -> None:
        self._numbers.end()
        self.engine.release()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        if error is None:
            self.close()
        else:
            self._connection.name_failure(error)
            self._release()
