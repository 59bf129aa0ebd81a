# @package _global_
# WGAN-GP on CIFAR-10, for GPUs, with the published settings of its residual network (Gulrajani et al. 2017,
# arXiv:1704.00028): 64 images a step over four workers, five steps of the critic to one of the generator, and a
# learning rate that falls to zero over 100,000 steps of the generator. A tenth of the 50,000 training images is held
# back for scores (data.validation_fraction).
#
# It differs from the authors' code (igul222/improved_wgan_training), which alternates plain Adam
# (optim=adam model.schedule=alternating), gives the generator a batch of 128, and adds noise to dequantize the images.
defaults:
  - override /data: cifar10
  - override /model: resnet
  - override /loss: wgan_gp
  - override /trainer: gpu
  - override /lr_schedule: linear

image_size: 32
batch_size: 16
steps: 500000
validate_every_steps: 10000
optim:
  betas: [0.0, 0.9]
model:
  generator_every_steps: 5
lr_scale: 1  # as in the paper
