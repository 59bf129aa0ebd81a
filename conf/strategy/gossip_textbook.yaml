# Gossip without this package's extras: no factor on learning rates, no correction of gradients, no compression.
defaults:
  - gossip

lr_scale: 1
site_correction: false
compression: exact
