# For lightning_cli.py. Under Hydra, write `_target_` for `class_path`, and the options beside it.
seed_everything: 0
trainer:
  accelerator: cpu
  devices: 2
  max_epochs: 5
  log_every_n_steps: 10
  default_root_dir: outputs
  strategy:  # without options, `strategy: decentralized_gossip` is enough
    class_path: lightning_decgan.DecentralizedGossipStrategy
    init_args:
      timeout: 60  # seconds
      world_timeout: 600
      topology: ring
      compression: int8
      gossip_every: 2
      outer: {lr: 0.7, momentum: 0.5}
      lr_scale: [auto]  # one factor for each optimizer, such as [1, auto] for a GAN
data:
  batch_size: 16
