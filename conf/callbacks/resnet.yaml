# All callbacks, with cheap scores for small colour photographs, on the features of ResNet-18. Downloads the network once.
defaults:
  - no_scores

fidelity:
  _target_: lightning_decgan.callbacks.FidelityCallback
  features:
    _target_: lightning_decgan.gan.networks.pretrained.ResNetFeatures
  samples: 2000
  batch_size: 50
  reset_real_features: false   # the validation images stay the same
