# Workers average with their neighbours while they compute the next gradients.
# Messages follow the network by themselves. To fix them: strategy.compression=exact, sparse, bfloat16, int8, power_gossip.
# strategy.pace=own: a slower worker skips batches. `decgan run train` declares that itself.
# Options take plain values: strategy.timeout=60 (seconds), 'strategy.shared_attributes=[queue]', 'lr_scale=[1,auto]'.
defaults:
  - outer: null         # nesterov
  - _self_

_target_: lightning_decgan.strategy.DecentralizedGossipStrategy
topology: ${topology}
seed: ${seed}
lr_scale: ${lr_scale}
# Workers are started by spawn: a launcher that runs the command again would run a whole sweep again.
start_method: spawn
