# Everything but scores, and so no best checkpoint.
stop:
  _target_: lightning_decgan.callbacks.StopAfterBatches
  steps: ${steps}
progress_bar:
  _target_: lightning_decgan.callbacks.BatchProgressBar
  steps: ${steps}
own_random_numbers:                 # each worker augments in its own way
  _target_: lightning_decgan.callbacks.OwnRandomNumbers
sample_grid:
  _target_: lightning_decgan.callbacks.SampleGrid
  dirpath: ${run_dir}/samples
class_histogram:
  _target_: lightning_decgan.callbacks.ClassHistogram
gossip_monitor:
  _target_: lightning_decgan.callbacks.GossipMonitor
best_checkpoint:                    # of a run with scores; before the last, which then remembers what the best was
  _target_: lightning_decgan.callbacks.BestCheckpoint
  dirpath: ${run_dir}/checkpoints
checkpoint:
  _target_: lightning.pytorch.callbacks.ModelCheckpoint
  dirpath: ${run_dir}/checkpoints
  filename: last                    # at every validation; save_last alone would save at the run's end
  enable_version_counter: false     # a newer one takes its place
run_summary:
  _target_: lightning_decgan.callbacks.RunSummary
  path: ${run_dir}/summary.json
