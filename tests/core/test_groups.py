"""Groups over real processes and gloo. tests/simulation/test_groups.py has their faults, joins and odd programs."""

import os

import psutil
import pytest
import torch
from lightning.fabric import Fabric
from lightning.pytorch import LightningModule
from torch import nn
from torch.utils.data import DataLoader

from lightning_decgan import DecentralizedGANModule, Node
from tests.distributed.models import make_trainer
from tests.distributed.workers import run_cases

MACHINES, DEVICES, STEPS, SAMPLES = 2, 2, 12, 4  # the samples of one device in a batch


def as_machines(devices):
    """Let the workers see themselves as nodes of torchrun with this many devices each."""
    rank = int(os.environ["RANK"])
    os.environ.update(GROUP_RANK=str(rank // devices), LOCAL_RANK=str(rank % devices), LOCAL_WORLD_SIZE=str(devices))


def own_part(step, width, stream=0):
    """Return this worker's part of a batch that all machines have together."""
    generator = torch.Generator().manual_seed(1000 * stream + step)
    whole = torch.randn(MACHINES * DEVICES * SAMPLES, width, generator=generator, dtype=torch.float64)
    return whole.chunk(int(os.environ["WORLD_SIZE"]))[int(os.environ["RANK"])]


def network(*sizes):
    torch.manual_seed(len(sizes) + sizes[0])
    return nn.Sequential(nn.Linear(*sizes[:2]), nn.Tanh(), nn.Linear(*sizes[1:])).double()


def classify(net, step):
    inputs = own_part(step, 5)
    return nn.functional.cross_entropy(net(inputs), inputs[:, :3].argmax(1))


def flat(module):
    return nn.utils.parameters_to_vector(module.parameters()).detach()


def fit(module, devices, **arguments):
    trainer = make_trainer("decentralized_gossip", devices, num_nodes=MACHINES, precision="64-true", **arguments)
    batches = [own_part(step, 5) for step in range(STEPS)]
    trainer.fit(module, DataLoader(batches, batch_size=None))
    return flat(module)


class Classifier(LightningModule):
    """Has a head that is never used, and accumulates and clips its gradients."""

    def __init__(self):
        super().__init__()
        self.net, self.unused = network(5, 8, 3), network(2, 2, 2)

    def training_step(self, batch, step):
        return classify(self.net, step)

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters(), 0.05)


def classifier(devices):
    as_machines(devices)
    options = {"accumulate_grad_batches": 2, "gradient_clip_val": 0.1}
    return fit(Classifier(), devices, max_epochs=2, use_distributed_sampler=False, **options)


def critics_loss(generator, critic, real, step):
    fake = generator(own_part(step, 3, stream=1)).detach()
    between = real.lerp(fake, own_part(step, 1, stream=2).sigmoid()).requires_grad_()
    (slopes,) = torch.autograd.grad(critic(between).sum(), between, create_graph=True)
    return (critic(fake) - critic(real)).mean() + (slopes.norm(dim=1) - 1).square().mean()


class TakingTurns(LightningModule):
    """A WGAN-GP with two optimizers, as Lightning's tutorial writes it."""

    def __init__(self):
        super().__init__()
        self.generator, self.critic, self.automatic_optimization = network(3, 8, 5), network(5, 8, 1), False

    def training_step(self, real, step):
        losses = (
            lambda: critics_loss(self.generator, self.critic, real, step),
            lambda: -self.critic(self.generator(own_part(step, 3, stream=3))).mean(),
        )
        for optimizer, loss in zip(self.optimizers(), losses, strict=True):
            self.toggle_optimizer(optimizer)
            optimizer.zero_grad()
            self.manual_backward(loss())
            optimizer.step()
            self.untoggle_optimizer(optimizer)

    def configure_optimizers(self):
        return [torch.optim.Adam(player.parameters(), 0.01, eps=1e-4) for player in (self.critic, self.generator)]


def taking_turns(devices):
    as_machines(devices)
    return fit(TakingTurns(), devices, max_epochs=1, use_distributed_sampler=False)


class SeededGenerator(nn.Module):
    """Ignores its noise, which differs with the number of workers, and reads this worker's part of common noise."""

    def __init__(self):
        super().__init__()
        self.net, self.step = network(3, 8, 5), lambda: 0

    def forward(self, noise):
        return self.net(own_part(self.step(), 3, stream=1)[: len(noise)])


def simultaneous(devices):
    as_machines(devices)
    generator = SeededGenerator()
    rates = {"generator_lr": 0.01, "discriminator_lr": 0.01}
    module = DecentralizedGANModule(generator, network(5, 8, 1), latent_dim=3, penalty="r1", ema_decay=None, **rates)
    generator.step = lambda: module.trainer.fit_loop.total_batch_idx + 1
    return fit(module, devices, max_epochs=1, use_distributed_sampler=False)


def fabric_loop(devices):
    as_machines(devices)
    fabric = Fabric(strategy="decentralized_gossip", accelerator="cpu", devices=devices, num_nodes=MACHINES)
    fabric.launch()
    net = network(5, 8, 3)
    net, optimizer = fabric.setup(net, torch.optim.SGD(net.parameters(), 0.5, momentum=0.9))
    for step in range(STEPS):
        with fabric.no_backward_sync(net, enabled=step % 2 == 0):
            fabric.backward(classify(net.module, step))
        if step % 2:
            nn.utils.clip_grad_norm_(net.parameters(), 0.1)
            optimizer.step()
            optimizer.zero_grad()
    fabric.strategy.average()
    fabric.strategy._end()
    return flat(net)


def node_loop(devices):
    """A loop with a gradient scaler. One device's batch overflows, and its whole machine must leave out that step."""
    as_machines(devices)
    net = network(5, 8, 3)
    optimizer, scaler = torch.optim.Adam(net.parameters(), 0.05), torch.amp.GradScaler("cpu")
    with Node(net, [optimizer], site_correction=True) as node:
        for step in range(STEPS):
            optimizer.zero_grad()
            overflows = step == 4 and node.rank == node.world_size - 1
            scaler.scale(classify(net, step) * (torch.inf if overflows else 1.0)).backward()
            scaler.step(optimizer)
            scaler.update()
            node.step()
    return flat(net)


def listeners(devices):
    """Return the addresses at which forming a group has made this process listen."""

    def listening():
        return {each.laddr for each in psutil.Process().net_connections() if each.status == psutil.CONN_LISTEN}

    as_machines(devices)
    net = network(5, 8, 3)
    with Node(net, [torch.optim.SGD(net.parameters())], group_devices=False):
        before = listening()
    with Node(net, [torch.optim.SGD(net.parameters())]):
        return sorted({address.ip for address in listening() - before})


PROGRAMS = classifier, taking_turns, simultaneous, fabric_loop, node_loop


@pytest.fixture(scope="module")
def outcomes():
    """Of two machines with one device each, and with several."""
    programs = (listeners, *PROGRAMS)
    return [run_cases(MACHINES * each, {it.__name__: (it, each) for it in programs}) for each in (1, DEVICES)]


@pytest.mark.parametrize("program", [program.__name__ for program in PROGRAMS])
def test_machines_of_several_devices_equal_workers_with_their_whole_batch(outcomes, program):
    (expected, _), found = (each[program] for each in outcomes)
    assert all(torch.equal(weights, found[0]) for weights in found)
    print("largest difference:", float((found[0] - expected).abs().max()))
    torch.testing.assert_close(found[0], expected, rtol=0, atol=1e-10)


def test_a_group_listens_only_on_the_loopback(outcomes):
    assert outcomes[1]["listeners"] == [["127.0.0.1"]] * MACHINES * DEVICES
