# torch's Adam, for comparison; its learning rate is lr.
_target_: torch.optim.Adam
_partial_: true
betas: [0.0, 0.99]
