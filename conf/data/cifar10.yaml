# @package _global_
# CIFAR-10: 60,000 colour images of 32 x 32 pixels, ten classes. data.root has the Python batches, their archive, or
# folders train/ and test/. data.download=true fetches the archive.
defaults:
  - torchvision

data:
  name: CIFAR10
