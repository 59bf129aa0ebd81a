# @package _global_
# All workers on one GPU, a process each: to try decentralized training without a GPU for everybody.
defaults:
  - cpu@trainer

trainer:
  accelerator: gpu
  devices: 1
  benchmark: true
strategy:
  workers_per_device: ${workers}
