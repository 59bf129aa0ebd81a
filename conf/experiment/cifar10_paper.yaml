# @package _global_
# The comparison of the DPOSG paper (Liu et al. 2020, arXiv:1910.12999) on its data set, CIFAR-10, in a size for two
# cores. docs/sweeps.md has the line for each of the three methods; benchmarks/paper.py runs them.
defaults:
  - fashion_mnist_paper
  - override /data: cifar10
  - _self_

steps: 4000  # four workers see 256,000 images
validate_every_steps: 400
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
  limit_val_batches: 1.0  # scores compare with all 5,000 validation images
