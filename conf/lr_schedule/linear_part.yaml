# @package model
# The learning rates fall evenly, to 0.4 of their first values at the end.
defaults:
  - linear

lr_scheduler:
  end_factor: 0.4
