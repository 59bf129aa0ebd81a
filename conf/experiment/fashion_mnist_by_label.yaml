# @package _global_
# Clothes by class, where each worker has only two or three of the ten classes, as at sites that share no data. In
# training, the class-conditional DCGAN draws the classes of a worker's own images.
defaults:
  - fashion_mnist_conditional

partition: by_label
steps: 8000
