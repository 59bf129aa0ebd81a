# @package _global_
# The comparison of the DPOSG paper (Liu et al. 2020, arXiv:1910.12999) on its data set, CIFAR-10, in a size for two
# cores. Sixteen workers share a batch of 64 images. docs/sweeps.md has the commands for the three methods.
defaults:
  - fashion_mnist_paper
  - override /data: cifar10
  - override /network: datacenter
  - _self_

workers: 16
batch_size: 4
steps: 400
validate_every_steps: 100
# The critic takes only one step for each of the generator, so it gets ten times its learning rate.
lr: 5e-4
discriminator:
  lr: 5e-3
optim:
  betas: [0.0, 0.9]  # with momentum, the samples lose most of their colours
model:
  generator:
    resize: true
trainer:
  limit_val_batches: 32  # of each worker: scores compare with 2,048 real images
