# The discriminator judges the features of a pretrained ResNet too. It downloads 47 MB once.
defaults:
  - dcgan

generator:
  resize: true
discriminator:
  _target_: lightning_decgan.gan.ProjectedDiscriminator
