# @package _global_
# A class-conditional DCGAN of 0.56 M weights on CIFAR-10, small enough to compare methods on two cores (docs/results.md).
defaults:
  - override /data: cifar10
  - override /model: dcgan_resize
  - override /loss: hinge
  - override /optim: osoap
  - override /callbacks: resnet

num_classes: 10
batch_size: 16
steps: 1500
validate_every_steps: 250
lr: 1e-3  # DDP's best
model:
  ema_decay: 0.995
  generator:
    latent_dim: 128
    width: 16
  discriminator:
    width: 16
data:
  validation_fraction: 0.04  # scores compare with these 2,000 images
trainer:
  num_sanity_val_steps: 0
