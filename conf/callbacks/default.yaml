defaults:
  - no_scores

fidelity:
  _target_: lightning_decgan.callbacks.FidelityCallback
  features:
    # trained once on the data's labels or on groups of similar images, before the workers start, and cached
    _target_: lightning_decgan.metrics.train_classifier_features
    datamodule: ${data}
