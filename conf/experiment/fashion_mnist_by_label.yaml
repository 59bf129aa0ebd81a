# @package _global_
# Clothes by class, where each worker has two or three of the ten classes only, as at sites that share no data: a
# class-conditional DCGAN that is asked in training for the classes of a worker's own images, as always.
# Reached here with seeds 0, 1 and 2, four workers on two cores in 18 minutes: Frechet distance 6.2, 5.4 and 6.3 (10,000
# samples and the test images, features of a classifier of the data; untrained 320), the rarest class 7.3, 7.8 and 7.7 % of
# the samples; the workers' own generators, which know the others' classes less well, 5.0 to 20.6.
# These figures are for strategy.site_correction=false.
defaults:
  - fashion_mnist_conditional

partition: by_label
steps: 8000
