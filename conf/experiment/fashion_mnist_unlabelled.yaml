# @package _global_
# Clothes without their labels, for a CPU: a class-conditional DCGAN whose classes are 32 clusters of similar images.
defaults:
  - fashion_mnist_conditional

num_classes: 32
data:
  groups: ${num_classes}
