# Optimistic SOAP: optimistic Adam in the eigenbases of the gradients' covariances; its learning rate is lr.
_target_: lightning_decgan.optim.OptimisticSOAP
_partial_: true
betas: [0.0, 0.99]
