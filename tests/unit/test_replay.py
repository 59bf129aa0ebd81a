"""A frozen generator stands in for the images of sites that have left."""

import pytest
import torch

from lightning_decgan.data.class_table import Claim, ClassTable
from lightning_decgan.gan import DecentralizedGANModule


class Grey(torch.nn.Module):
    latent_dim, num_classes = 2, 3

    def __init__(self):
        super().__init__()
        self.level = torch.nn.Parameter(torch.tensor(0.25))

    def forward(self, latents, labels=None):
        return self.level.expand(len(latents), 1, 2, 2)


def test_each_class_comes_from_the_generator_of_when_it_went_missing():
    torch.manual_seed(0)
    gan = DecentralizedGANModule(Grey(), Grey(), ema_decay=None)
    gan.class_table = ClassTable(3)
    batch = torch.zeros(100, 1, 2, 2), torch.zeros(100, dtype=torch.long)
    gan.class_replay.follow(gan, {1: 0.25})
    assert gan.class_replay.mix(gan, *batch)[1].bincount().tolist() == [75, 25]
    gan.generator.level.data.fill_(0.5)
    gan.class_replay.follow(gan, {1: 0.25, 2: 0.5})
    gan.generator.level.data.fill_(1.0)
    images, labels = gan.class_replay.mix(gan, *batch)
    assert ({*labels.tolist()}, labels.bincount()[0]) == ({0, 1, 2}, 50)
    assert torch.equal(images[:, 0, 0, 0], labels / 4)
    gan.class_replay.follow(gan, {})
    assert gan.class_replay.mix(gan, *batch)[0] is batch[0]


@pytest.mark.parametrize("labels", [None, torch.zeros(100, dtype=torch.long)], ids=["no classes", "no slots"])
def test_a_gan_without_a_table_replays_the_absent_share_with_labels_of_all_classes(labels):
    torch.manual_seed(0)
    gan = DecentralizedGANModule(Grey(), Grey(), ema_decay=None)
    gan.class_replay.follow(gan, {7: 0.25})
    gan.generator.level.data.fill_(1.0)
    real = torch.zeros(100, 1, 2, 2)
    images, new_labels = gan.class_replay.mix(gan, real, labels)
    assert sorted(images[:, 0, 0, 0].tolist()) == [0.0] * 75 + [0.25] * 25
    assert (
        new_labels is None if labels is None else {*new_labels[:25].tolist()} == {0, 1, 2} and not new_labels[25:].any()
    )
    assert not real.any()


def test_samples_that_are_no_pictures_keep_their_range():
    gan = DecentralizedGANModule(Grey(), Grey(), ema_decay=None)
    gan.generator.level.data.fill_(4.0)
    gan.class_replay.follow(gan, {0: 0.5})
    assert [gan.class_replay.mix(gan, torch.full((4, 1, 2, 2), real), None)[0].max() for real in (0.0, -3.0)] == [1, 4]


def test_a_class_is_absent_only_if_no_present_site_has_it():
    table = ClassTable(4)
    table.add(Claim("anna", ["a"], 300, ["cats", "dogs"]))
    table.add(Claim("ben", ["b"], 100, ["ants", "cats"]))
    assert [*map(table.absent_shares, (["anna"], ["ben"], ["anna", "ben"]))] == [{2: 0.125}, {1: 0.375}, {}]
