# The defaults of `decgan train`. Every group can be swapped (loss=hinge), every value set (strategy.rounds=3).
defaults:
  - _self_
  - data: digits
  - model: dcgan
  - loss: non_saturating
  - lr_schedule: constant
  - optim: oadam
  - trainer: cpu
  - strategy: gossip
  - network: none
  - callbacks: default
  - logger: tensorboard
  - experiment: null
  - debug: null

seed: 0                     # of weights, latent points, the order of the data and random topologies; data.seed is that of
                            # the validation images, data.partition_seed that of who trains on what
topology: one_peer_exponential  # who averages with whom: a name (see decgan topology --help) or a _target_
workers: 4                  # processes, each with a model and a share of the data of its own
num_classes: null           # of a class-conditional model (10 for digits); null: labels are not used
batch_size: 32              # images a worker takes in a step
partition: iid              # what a worker trains on: iid (all images), by_label (a part of the classes), dirichlet
alpha: null                 # of partition=dirichlet (0.5): small: workers see different classes; large: all alike
lr: 2e-4                    # learning rate of both players; generator.lr and discriminator.lr are those of one
lr_scale: null              # on the steps of gossiping workers; null: chosen so that lr is DDP's; 1: none
generator:
  lr: ${lr}
discriminator:
  lr: ${lr}
steps: 2000                 # batches a worker trains on
patience: null              # validations without a better score after which the run ends sooner; null: it never does
validate_every_steps: 500   # batches between two validations: scores, sample grid, checkpoint
ckpt_path: null             # a checkpoint to go on from with other options; resume=RUN takes that run's options as well
init_from: null             # a run or a checkpoint whose networks and weights this run begins with, at step 0

run_dir: ${hydra:runtime.output_dir}

hydra:
  output_subdir: null       # config.yaml in the run's folder has all of it
  run:
    dir: ${new_folder:outputs/${now:%Y-%m-%d}/${now:%H-%M-%S}}
  sweep:
    dir: ${new_folder:multirun/${now:%Y-%m-%d}/${now:%H-%M-%S}}
    subdir: ${hydra.job.num}
  callbacks:
    sweep_folder:           # so that a sweep gets its page with any launcher
      _target_: lightning_decgan.gan_trainer.sweep.SweepFolder
  job:
    name: train
    chdir: false
  help:
    app_name: decgan train
    header: |
      decgan train: train a GAN on several workers that average with their neighbours.

      Examples:
        decgan train FOLDER                          your own images, also in a .zip or .tar; short for data=FOLDER
        decgan train FOLDER init_from=RUN            fine-tune the networks of an earlier run
        decgan train FOLDER mirror=true              train on mirror images too
        decgan train experiment=digits
        decgan train topology=one_peer_exponential workers=8 strategy.rounds=2
        decgan train partition=dirichlet alpha=0.1
        decgan train -m topology=ring,complete seed=1,2
        decgan train -m strategy=single,ddp,gossip network=home    which learns soonest on a home's connection?
        decgan train resume=RUN steps=+2000          go on with an earlier run and its options, in a new folder

      --steps 100 is the same as steps=100.
      Learning rates: generator.lr=1e-3, discriminator.lr=1e-3; lr=1e-3 for each player that has none of its own.
      Every argument of a class that stands below as a _target_ can be set, also those that are not listed.
