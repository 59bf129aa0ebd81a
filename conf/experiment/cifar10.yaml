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
trainer:
  limit_val_batches: 1.0  # scores compare with all 5,000 validation images
