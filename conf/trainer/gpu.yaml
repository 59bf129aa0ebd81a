# One GPU a worker.
defaults:
  - cpu

accelerator: gpu
benchmark: true  # cuDNN times its algorithms once, as all batches have one shape
