# One GPU a worker.
defaults:
  - cpu

accelerator: gpu
benchmark: false  # true lets cuDNN time its algorithms, which delays the first step by up to a minute
