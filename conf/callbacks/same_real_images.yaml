# All callbacks, for validation images that stay the same: their features are computed only once.
defaults:
  - default

fidelity:
  reset_real_features: false
