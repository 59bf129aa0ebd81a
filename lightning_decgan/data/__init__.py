"""DataModules of images: batches are ``(images in [-1, 1], labels)``."""

from lightning_decgan.data.base import ImageDataModule
from lightning_decgan.data.digits import DigitsDataModule
from lightning_decgan.data.fashion_mnist import FashionMNISTDataModule
from lightning_decgan.data.image_folder import ImageFolderDataModule
from lightning_decgan.data.images import InMemoryImages
from lightning_decgan.data.partition import ShardSampler, dirichlet_shards, shards_by_label
from lightning_decgan.data.torchvision_images import TorchvisionDataModule

__all__ = [
    "DigitsDataModule",
    "FashionMNISTDataModule",
    "ImageDataModule",
    "ImageFolderDataModule",
    "InMemoryImages",
    "ShardSampler",
    "TorchvisionDataModule",
    "dirichlet_shards",
    "shards_by_label",
]
