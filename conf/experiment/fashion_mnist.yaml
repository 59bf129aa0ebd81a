# @package _global_
# Clothes of 28 x 28 pixels: the DCGAN in its usual width, for a GPU or many cores.
defaults:
  - override /data: fashion_mnist
  - override /loss: r1

batch_size: 64
steps: 10000
validate_every_steps: 1000
