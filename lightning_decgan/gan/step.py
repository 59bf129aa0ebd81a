r"""A training step of a GAN: the gradients of both players, then their updates.

    fake = G(z)                                            one forward of the generator
    g_D = d L_D / d theta_D,   g_G = d L_G / d theta_G     one backward, both at the same point
    theta_D, theta_G  <-  their optimizers' steps

This is :func:`simultaneous_step`, the default; :func:`alternating_step` and :func:`extragradient_step` are other orders
of play. :class:`Game` is what a step needs to know of a GAN.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from typing import Any, NamedTuple

import torch
import torch._functorch.config as functorch_config
from torch import Tensor, nn
from torch.optim import Optimizer

from lightning_decgan.gan.calls import call_discriminator
from lightning_decgan.gan.penalties import mean_square, twice_differentiable
from lightning_decgan.gan.sampling import full_precision
from lightning_decgan.gan.slopes import slopes_of

type Losses = dict[str, Tensor]
"""Detached scalars: ``d_loss`` (without the penalty), ``g_loss``, ``penalty``, and mean logits ``d_real``, ``d_fake``.

What a step has not computed is missing. ``paired_loss`` is there if the game has one, and is no part of ``g_loss``."""


class Game:
    """Two networks and what each of them minimises: all that a step needs to know of a GAN.

    Attributes:
        generator: Maps latents, and labels if it is conditional, to images.
        discriminator: Maps images, and labels if it is conditional, to logits. An ``nn.ModuleList`` holds several
            discriminators; each player's loss is then the sum of its losses with each of them.
        augment: What real and generated images go through before the discriminator sees them; None leaves them.
        relative: Whether the generator's loss needs the real logits as well.
        joint: Whether real and generated images may share a batch
            (:func:`~lightning_decgan.gan.checks.treats_samples_independently`).
        discriminator_clip_norm: Largest Euclidean norm of the discriminator's gradient; a longer one is shortened.
        generator_clip_norm: The same for the generator.

    Example: the game ``min_G max_D`` of a Wasserstein GAN.
        >>> class Wasserstein(Game):
        ...     generator, discriminator = nn.Linear(2, 3), nn.Linear(3, 1)
        ...     def discriminator_loss(self, real_logits, fake_logits):
        ...         return (fake_logits - real_logits).mean()
        ...     def generator_loss(self, fake_logits):
        ...         return -fake_logits.mean()
        >>> game = Wasserstein()
        >>> optimizers = [torch.optim.SGD(net.parameters(), lr=0.1) for net in (game.discriminator, game.generator)]
        >>> losses = simultaneous_step(game, torch.ones(4, 3), torch.ones(4, 2), *optimizers)
        >>> bool(losses["g_loss"] == -losses["d_fake"])
        True
    """

    generator: nn.Module
    discriminator: nn.Module
    augment: Callable[[Tensor], Tensor] | None  # without a default, which would hide a torch module of this name
    relative: bool = False
    joint: bool = False
    discriminator_clip_norm: float | None = None
    generator_clip_norm: float | None = None
    _logit_shapes: tuple[torch.Size, ...] = ()  # with several discriminators: of each one's last logits

    @property
    def scaler(self) -> torch.amp.GradScaler | None:
        """The loss scaler that :meth:`manual_backward` applies, if any."""
        return None

    def generate(self, latent: Tensor, labels: Tensor | None = None) -> Tensor:
        """Images from latents, by the generator in training."""
        return self.generator(latent) if labels is None else self.generator(latent, labels)

    def discriminate(self, images: Tensor, labels: Tensor | None = None) -> Tensor:
        """The discriminator's logits of augmented images, in float32 or better.

        Those of several discriminators are flattened and put side by side, ``(n, all logits of an image)``.
        """
        if type(self.discriminator) is not nn.ModuleList:
            return self._logits_of(self.discriminator, images, labels)
        logits = [self._logits_of(network, images, labels) for network in self.discriminator]
        self._logit_shapes = tuple(each.shape for each in logits)
        return torch.cat([each.reshape(len(images), -1) for each in logits], 1)

    def _logits_of(self, network: nn.Module, images: Tensor, labels: Tensor | None) -> Tensor:
        logits = call_discriminator(network, *self._discriminator_arguments(images, labels))
        if not isinstance(logits, Tensor):
            raise TypeError(
                f"a discriminator must return one tensor of logits, found {type(logits).__name__}: give several"
                " discriminators as a list, and compute features in another method"
            )
        return full_precision(logits)

    def _discriminator_arguments(self, images: Tensor, labels: Tensor | None) -> tuple[Tensor, ...]:
        augment = getattr(self, "augment", None)
        images = images if augment is None else augment(images)
        return (images,) if labels is None else (images, labels)

    def more_labels(self, labels: Tensor) -> Tensor | None:
        """The classes of a second batch of generated images, on which only the generator trains; None for no such.

        This is for a worker whose real images lack some classes. The discriminator has learnt those from the other
        workers, and the generator's batch statistics become more like those of all classes.
        """
        return None

    def discriminator_loss(self, real_logits: Tensor, fake_logits: Tensor) -> Tensor:
        """The scalar that the discriminator minimises."""
        raise NotImplementedError

    def generator_loss(self, fake_logits: Tensor, *real_logits: Tensor) -> Tensor:
        """The scalar that the generator minimises; the real logits are given if the game is ``relative``."""
        raise NotImplementedError

    def paired_loss(self, real: Tensor, fake: Tensor, inputs: Tensor | None) -> Tensor | None:
        """Override this to add a scalar to the generator's loss, such as a reconstruction loss.

        It may run the discriminator, as feature matching does, and trains only the generator. ``inputs`` are the
        generator's inputs or labels, if it has any.
        """
        return None

    def penalty(self, real: Tensor, fake: Tensor, *labels: Tensor) -> Tensor | None:
        """A scalar added to the discriminator's loss besides R1 and R2, or None.

        ``labels`` are the classes of both, if any. It is computed in full precision and not compiled, as it may take
        slopes.
        """
        return None

    def slope_weights(self) -> tuple[float, float]:
        """The weights of the penalties :func:`~lightning_decgan.gan.r1` and ``r2`` in this step, 0 for none."""
        return 0.0, 0.0

    def before_clipping(self, optimizer: Optimizer) -> None:
        """Called before an optimizer's gradients are clipped. They still have the factor of :attr:`scaler`."""

    def manual_backward(self, loss: Tensor, *args: Any, **kwargs: Any) -> None:
        """``loss.backward(...)``, with what the strategy and the precision add to it."""
        loss.backward(*args, **kwargs)

    def _run_passes(self, batch: Batch, players: Players) -> Losses:
        """Fill the gradients of the players that move. A subclass may replay the passes instead."""
        return run_passes(self, batch, players, _backward)


class Batch(NamedTuple):
    """The tensors that are new in each step. ``more_labels`` is the result of :meth:`Game.more_labels`."""

    real: Tensor
    latent: Tensor
    labels: Tensor | None
    more_labels: Tensor | None


class Players(NamedTuple):
    """The optimizer of each player that moves, and None for one that does not."""

    discriminator: Optimizer | None
    generator: Optimizer | None

    @property
    def moving(self) -> list[Optimizer]:
        """The optimizers that step."""
        return [optimizer for optimizer in self if optimizer is not None]

    @property
    def trained(self) -> list[nn.Parameter]:
        """The parameters that need a gradient."""
        return [parameter for optimizer in self.moving for parameter in _trained(optimizer)]


type Backward = Callable[[Game, Tensor, Players], None]
"""Takes the gradients of a scalar for the players that move."""


def simultaneous_step(
    game: Game,
    real: Tensor,
    latent: Tensor,
    discriminator_optimizer: Optimizer | None,
    generator_optimizer: Optimizer | None,
    labels: Tensor | None = None,
) -> Losses:
    """Both players move at once, each against the other as it was.

    Args:
        game: The networks, losses and penalty.
        real: Real samples ``(n, ...)``, such as images.
        latent: Latents, ``(n, latent_dim)``.
        discriminator_optimizer: Of the discriminator's parameters; None if it does not move in this step.
        generator_optimizer: Of the generator's parameters; None if it does not move. One of the two must.
        labels: The classes ``(n,)`` of the real images, if the game is conditional; as many are generated of each.
            Any other tensor ``(n, ...)`` that both networks take will do as well.

    Returns:
        The losses at the point where the step began.

    Raises:
        ValueError: Generated and real images differ in shape, or a loss is not a scalar.

    Source: Daskalakis et al. 2018, "Training GANs with Optimism" (arXiv:1711.00141); Liu et al. 2020
    (arXiv:1910.12999).
    """
    scale = _loss_scale(game, real)
    losses = game._run_passes(_batch(game, real, latent, labels), Players(discriminator_optimizer, generator_optimizer))
    _move(discriminator_optimizer, game.discriminator_clip_norm, game)
    if game.scaler is not None and generator_optimizer is not None:
        # Both gradients were scaled alike, but the discriminator's step may have changed the scale.
        gradients = [parameter.grad for parameter in _trained(generator_optimizer) if parameter.grad is not None]
        torch._foreach_mul_(gradients, _loss_scale(game, real) / scale)
    _move(generator_optimizer, game.generator_clip_norm, game)
    return losses


def alternating_step(
    game: Game,
    real: Tensor,
    latent: Tensor,
    discriminator_optimizer: Optimizer | None,
    generator_optimizer: Optimizer | None,
    labels: Tensor | None = None,
) -> Losses:
    r"""The discriminator moves first, then the generator against the new discriminator, with the same fakes.

    .. math::
        \theta_D^{k+1} = \theta_D^k - \eta_D \nabla_{\theta_D} L_D(\theta_D^k, \theta_G^k), \qquad
        \theta_G^{k+1} = \theta_G^k - \eta_G \nabla_{\theta_G} L_G(\theta_D^{k+1}, \theta_G^k)

    Arguments and errors are those of :func:`simultaneous_step`.

    Source: Goodfellow et al. 2014, "Generative Adversarial Nets" (arXiv:1406.2661), algorithm 1 with k = 1.
    """
    batch = _batch(game, real, latent, labels)
    fakes = _generate(game, batch, generator_optimizer)
    losses: Losses = {}
    if discriminator_optimizer is not None:
        losses = _take_gradients(game, batch, fakes, Players(discriminator_optimizer, None), _backward)
        _move(discriminator_optimizer, game.discriminator_clip_norm, game)
    if generator_optimizer is not None:
        losses = _take_gradients(game, batch, fakes, Players(None, generator_optimizer), _backward) | losses
        _move(generator_optimizer, game.generator_clip_norm, game)
    return losses


def extragradient_step(
    game: Game,
    real: Tensor,
    latent: Tensor,
    discriminator_optimizer: Optimizer | None,
    generator_optimizer: Optimizer | None,
    labels: Tensor | None = None,
) -> Losses:
    r"""Both players look ahead, take their gradients there, and step from where they were.

    .. math::
        Z_{k+1/2} = Z_k - \eta \, F(Z_k; \xi_k), \qquad Z_{k+1} = Z_k - \eta \, F(Z_{k+1/2}; \xi_k)

    with :math:`F = (\nabla_{\theta_D} L_D, \nabla_{\theta_G} L_G)` and one batch :math:`\xi_k` for both gradients.

    Arguments and errors are those of :func:`simultaneous_step`. The optimizers must be
    :class:`~lightning_decgan.optim.ExtraAdam` or :class:`~lightning_decgan.optim.ExtraSGD`.

    Source: Gidel et al. 2019, "A Variational Inequality Perspective on Generative Adversarial Networks"
    (arXiv:1802.10551), section 4; Korpelevich 1976.
    """
    if game.scaler is not None:
        raise ValueError("extragradient steps need a precision without loss scaling, found 16-bit mixed precision")
    players = Players(discriminator_optimizer, generator_optimizer)
    losses: Losses = {}
    for move in ("extrapolate", "step"):
        losses = game._run_passes(_batch(game, real, latent, labels), players) | losses
        _move(discriminator_optimizer, game.discriminator_clip_norm, game, move)
        _move(generator_optimizer, game.generator_clip_norm, game, move)
    return losses


def run_passes(game: Game, batch: Batch, players: Players, backward: Backward) -> Losses:
    """The forward and backward passes of both networks at one point. No optimizer steps."""
    return _take_gradients(game, batch, _generate(game, batch, players.generator), players, backward)


def _batch(game: Game, real: Tensor, latent: Tensor, labels: Tensor | None) -> Batch:
    return Batch(real, latent, labels, None if labels is None else game.more_labels(labels))


def _backward(game: Game, objective: Tensor, players: Players) -> None:
    for optimizer in players.moving:
        optimizer.zero_grad()
    game.manual_backward(objective, inputs=players.trained)


class _Fakes(NamedTuple):
    """Generated images of the real images' classes, and perhaps a second batch with its labels."""

    images: Tensor
    more: tuple[Tensor, Tensor] | None = None


def _generate(game: Game, batch: Batch, generator_optimizer: Optimizer | None) -> _Fakes:
    real, latent, labels, more_labels = batch
    with torch.set_grad_enabled(generator_optimizer is not None):
        if labels is None or more_labels is None:
            fakes = _Fakes(game.generate(latent, labels))
        else:  # in one batch, which is what batch normalisation sees
            images, more = game.generate(torch.cat([latent, latent]), torch.cat([labels, more_labels])).chunk(2)
            fakes = _Fakes(images, (more, more_labels))
    if (found := fakes.images.shape) != real.shape:
        raise ValueError(
            f"generator must make images of the shape of the batch, {tuple(real.shape)}, found {tuple(found)}"
        )
    return fakes


@contextmanager
def _resting(network: nn.Module) -> Iterator[None]:
    """Without gradients of a network's parameters: DDP waits for those of all that a loss depends on."""
    trained = [parameter for parameter in network.parameters() if parameter.requires_grad]
    for parameter in trained:
        parameter.requires_grad_(False)
    try:
        yield
    finally:
        for parameter in trained:
            parameter.requires_grad_(True)


def _take_gradients(game: Game, batch: Batch, fakes: _Fakes, players: Players, backward: Backward) -> Losses:
    """Fill the gradients of the players that move. ``fakes`` come with the generator's graph."""
    real, fake, labels = batch.real, fakes.images, batch.labels
    discriminator_optimizer, generator_optimizer = players
    with _resting(game.discriminator) if discriminator_optimizer is None else nullcontext():
        torch.clear_autocast_cache()  # it may hold the weights of before the last step
        if generator_optimizer is None:
            fake = fake.detach()
        if discriminator_optimizer is not None and any(weights := game.slope_weights()):
            objective, losses = _penalized_objective(game, real, fake, labels, weights)
        elif generator_optimizer is None:
            if game.joint:
                real_logits, fake_logits = _discriminate_together(game, real, fake, labels).split(len(real))
            else:
                real_logits, fake_logits = game.discriminate(real, labels), game.discriminate(fake, labels)
            objective = adversarial_loss(game, "discriminator_loss", real_logits, fake_logits)
            losses = {"d_loss": objective, "d_real": real_logits, "d_fake": fake_logits}
        elif discriminator_optimizer is None:
            with torch.no_grad():
                others = [game.discriminate(real, labels)] if game.relative else []
            fake_logits = game.discriminate(fake, labels)
            objective = adversarial_loss(game, "generator_loss", fake_logits, *others)
            losses = {"g_loss": objective, "d_fake": fake_logits}
        elif game.joint and torch.float16 not in (fake.dtype, _autocast_dtype(fake)):
            objective, losses = _joint_objective(game, real, fake, labels)
        else:
            objective, losses = _separate_objective(game, real, fake, labels)

        if discriminator_optimizer is not None:
            penalty = _own_penalty(game, real, fake, labels)
            if penalty is not None:
                losses["penalty"] = losses.get("penalty", 0.0) + _scalar("penalty", penalty)
                objective = objective + penalty

        if generator_optimizer is not None and fakes.more is not None:
            objective = objective + _loss_of_more(game, real, labels, *fakes.more)

        if generator_optimizer is not None and (paired := paired_loss(game, real, fake, labels)) is not None:
            objective, losses["paired_loss"] = objective + paired, paired

        with torch.autocast(real.device.type, enabled=False):  # it would round the backward of single precision to half
            backward(game, objective, players)
        return {name: loss.detach().mean() if loss.ndim else loss.detach() for name, loss in losses.items()}


def adversarial_loss(game: Game, name: str, *logits: Tensor) -> Tensor:
    """Call the game's loss of this name with results of ``discriminate``, and sum it over the discriminators."""
    loss, shapes = getattr(game, name), game._logit_shapes
    if len(shapes) < 2:
        return _scalar(name, loss(*logits))
    sizes = [shape.numel() // len(logits[0]) for shape in shapes]
    parts = zip(shapes, *(each.split(sizes, 1) for each in logits), strict=True)
    return torch.stack([_scalar(name, loss(*(each.reshape(shape) for each in own))) for shape, *own in parts]).sum()


def paired_loss(game: Game, real: Tensor, fake: Tensor, inputs: Tensor | None) -> Tensor | None:
    """Return the game's paired loss, which has no gradient in the discriminator."""
    if getattr(game.paired_loss, "__func__", None) is Game.paired_loss:
        return None
    with _resting(game.discriminator):
        torch.clear_autocast_cache()  # its weights have a gradient
        loss = game.paired_loss(real, fake.to(real.dtype), inputs)
    return None if loss is None else _scalar("paired_loss", loss)


def _loss_of_more(game: Game, real: Tensor, labels: Tensor | None, images: Tensor, their_labels: Tensor) -> Tensor:
    """The generator's loss on its second batch, without a gradient in the discriminator."""
    with _resting(game.discriminator):
        torch.clear_autocast_cache()  # its weights have a gradient
        with torch.no_grad():
            others = [game.discriminate(real, labels)] if game.relative else []
        return adversarial_loss(game, "generator_loss", game.discriminate(images, their_labels), *others)


@torch.compiler.disable
def _own_penalty(game: Game, real: Tensor, fake: Tensor, labels: Tensor | None) -> Tensor | None:
    """The game's penalty besides R1 and R2, which may take slopes."""
    with twice_differentiable(real):
        return game.penalty(real, fake.detach().to(real.dtype), *(() if labels is None else (labels,)))


def _separate_objective(game: Game, real: Tensor, fake: Tensor, labels: Tensor | None) -> tuple[Tensor, Losses]:
    r"""One scalar whose gradients are those of both players' losses.

    .. math::
        L_D(x, \bar x) + \langle G(z), \partial L_G / \partial \bar x \rangle, \qquad \bar x = G(z) \text{, constant}

    The first term has no gradient in the generator, the second none in the discriminator.
    """
    constant = fake.detach().requires_grad_()
    real_logits = game.discriminate(real, labels)
    with functorch_config.patch(donated_buffer=False):  # a compiled discriminator must allow two backwards
        fake_logits = game.discriminate(constant, labels)
    d_loss = adversarial_loss(game, "discriminator_loss", real_logits, fake_logits)
    g_loss, slopes = _generator_loss(game, fake_logits, real_logits)
    scale = _loss_scale(game, real)  # half precision loses small slopes
    with torch.autocast(real.device.type, enabled=False):  # as for the backward of the objective
        (slope,) = torch.autograd.grad(fake_logits, constant, slopes * scale, retain_graph=True)
    objective = d_loss + (full_precision(fake) * (full_precision(slope) / scale)).sum()
    # g_loss has constant logits: it counts if the user has added a term of the generator's weights.
    return objective + g_loss, {"d_loss": d_loss, "g_loss": g_loss, "d_real": real_logits, "d_fake": fake_logits}


def _joint_objective(game: Game, real: Tensor, fake: Tensor, labels: Tensor | None) -> tuple[Tensor, Losses]:
    r"""As above, with one forward and one backward of the discriminator over all images.

    If the logit :math:`l_i` depends on the generated image :math:`x_i` alone, both losses send a multiple of the same
    vector back to it:

    .. math::
        \frac{\partial L_D}{\partial x_i} = a_i \frac{\partial l_i}{\partial x_i}, \quad
        a_i = \frac{\partial L_D}{\partial l_i}, \qquad
        \frac{\partial L_G}{\partial x_i} = b_i \frac{\partial l_i}{\partial x_i}, \quad
        b_i = \frac{\partial L_G}{\partial l_i}

    So the discriminator's backward, times :math:`b_i / a_i` where it enters the generator, is the generator's as well.

    :math:`a_i` may be zero, as beyond the margin of the hinge loss. The backward then starts from
    :math:`2^{-60} |b_i|`: the quotient is a power of two, so the generator's gradient is exact, and what the
    discriminator's gets too much is far below rounding. float16 cannot hold such numbers.
    """
    fake = fake.view_as(fake)  # the hook below is for the discriminator's slopes, not for terms that users have added
    logits = _discriminate_together(game, real, fake, labels)
    real_logits, fake_logits = logits.detach().split(len(real))
    real_points, fake_points = (logits.detach().requires_grad_() for logits in (real_logits, fake_logits))
    d_loss = adversarial_loss(game, "discriminator_loss", real_points, fake_points)
    real_slopes, a = torch.autograd.grad(d_loss, [real_points, fake_points], retain_graph=True, materialize_grads=True)
    g_loss, b = _generator_loss(game, fake_logits, real_logits)

    least = (2.0**-60 * b.abs()).clamp_min(2.0**-120)
    a = torch.where(a.abs() < least, least, a)
    factors = (b / a).view(-1, *[1] * (fake.ndim - 1))
    fake.register_hook(lambda slope: (slope * factors).to(slope.dtype))
    objective = (logits * torch.cat([real_slopes, a])).sum()
    # The losses have constant logits: they count if the user has added a term of the weights.
    losses = {"d_loss": d_loss, "g_loss": g_loss, "d_real": real_logits, "d_fake": fake_logits}
    return objective + d_loss + g_loss, losses


@torch.compiler.disable
def _penalized_objective(
    game: Game, real: Tensor, fake: Tensor, labels: Tensor | None, weights: tuple[float, float]
) -> tuple[Tensor, Losses]:
    r"""As above, with R1 and R2, whose slopes are those that the generator learns from.

    .. math::
        L_D + \frac{\gamma_1}{2} E \|s(x)\|^2 + \frac{\gamma_2}{2} E \|s(\bar x)\|^2
            + \sum_i b_i \langle G(z_i), s(\bar x_i) \rangle, \qquad s = \nabla D, \quad
        b_i = \frac{\partial L_G}{\partial l_i}

    The last term has no gradient in the discriminator.
    """
    points = real.detach().requires_grad_(), fake.detach().to(real.dtype).requires_grad_()
    in_bfloat16 = _autocast_dtype(real) == torch.bfloat16  # it has the range of float32, so slopes do not underflow
    with twice_differentiable(real):
        with torch.autocast(real.device.type, torch.bfloat16) if in_bfloat16 else nullcontext():
            if game.joint:
                logits = _discriminate_together(game, *points, labels).split(len(real))
            else:
                logits = tuple(game.discriminate(each, labels) for each in points)
        slopes = slopes_of([each.sum() for each in logits], points)
        d_loss = adversarial_loss(game, "discriminator_loss", *logits)
        penalty = sum(weight * mean_square(slope) for weight, slope in zip(weights, slopes, strict=True) if weight)
    losses = {"d_loss": d_loss, "penalty": penalty, "d_real": logits[0], "d_fake": logits[1]}
    if not fake.requires_grad:
        return d_loss + penalty, losses
    g_loss, b = _generator_loss(game, logits[1], logits[0])
    if game.joint:
        slope = slopes[1].detach() * b.view(-1, *[1] * (fake.ndim - 1))
    else:
        with torch.autocast(real.device.type, enabled=False):
            (slope,) = torch.autograd.grad(logits[1], points[1], b, retain_graph=True)
    return d_loss + penalty + g_loss + (full_precision(fake) * slope).sum(), losses | {"g_loss": g_loss}


def _discriminate_together(game: Game, real: Tensor, fake: Tensor, labels: Tensor | None) -> Tensor:
    """The logits of the real images, then those of the generated ones, from one forward."""
    logits = game.discriminate(
        torch.cat([real, fake.to(real.dtype)]), None if labels is None else torch.cat([labels, labels])
    )
    if logits.numel() != 2 * len(real):
        raise ValueError(
            f"joint=True needs one logit an image, found logits of shape {tuple(logits.shape)} for {2 * len(real)}"
        )
    return logits


def _generator_loss(game: Game, fake_logits: Tensor, real_logits: Tensor) -> tuple[Tensor, Tensor]:
    """The generator's loss at constant logits, and its derivative with respect to the generated images' logits."""
    points = fake_logits.detach().requires_grad_()
    with _resting(game.discriminator):  # a user's own term may go through it, as feature matching does
        loss = adversarial_loss(game, "generator_loss", points, *([real_logits.detach()] if game.relative else []))
    (slopes,) = torch.autograd.grad(loss, points, retain_graph=True, materialize_grads=True)
    return loss, slopes


def _scalar(name: str, value: Any) -> Tensor:
    """What a user's function has returned, if it is a scalar tensor."""
    if not isinstance(value, Tensor) or value.ndim != 0:
        found = tuple(value.shape) if isinstance(value, Tensor) else type(value).__name__
        raise ValueError(f"{name} must return a scalar tensor, found {found}")
    return value


def _move(optimizer: Optimizer | None, clip_norm: float | None, game: Game, method: str = "step") -> None:
    """Shorten the gradient, ``g <- g min(1, c / ||g||)`` (Pascanu et al. 2013, arXiv:1211.5063), and step."""
    if optimizer is None:
        return
    if clip_norm is not None:
        game.before_clipping(optimizer)
        nn.utils.clip_grad_norm_(_trained(optimizer), clip_norm * (game.scaler.get_scale() if game.scaler else 1.0))
    getattr(optimizer, method)()


def _trained(optimizer: Optimizer) -> list[nn.Parameter]:
    return [parameter for group in optimizer.param_groups for parameter in group["params"] if parameter.requires_grad]


def _loss_scale(game: Game, like: Tensor) -> Tensor | float:
    """As a tensor, because reading the number would wait for the device."""
    return 1.0 if game.scaler is None else game.scaler.scale(torch.ones((), device=like.device))


def _autocast_dtype(like: Tensor) -> torch.dtype | None:
    kind = like.device.type
    return torch.get_autocast_dtype(kind) if torch.is_autocast_enabled(kind) else None
