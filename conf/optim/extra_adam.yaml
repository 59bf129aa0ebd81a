# @package _global_
# Adam as an extragradient method: two gradients a step; its learning rate is lr.
model:
  schedule: extragradient
optim:
  _target_: lightning_decgan.optim.ExtraAdam
  _partial_: true
  betas: [0.5, 0.9]  # on a small WGAN-GP, these learned sooner than [0.0, 0.99]
