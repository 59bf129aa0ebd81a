# Local SGD with momentum on the changes of the mean. The values are those of Douillard et al. (arXiv:2311.08105).
defaults:
  - local_sgd

outer_lr: 0.7
outer_momentum: 0.9
