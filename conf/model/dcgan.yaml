# A convolutional GAN for 8 pixels and more.
_target_: lightning_decgan.gan.DecentralizedGANModule
optimizer: ${optim}
generator_lr: ${generator.lr}
discriminator_lr: ${discriminator.lr}
generator:
  _target_: lightning_decgan.gan.DCGANGenerator
  channels: ${channels}
  image_size: ${image_size}
  num_classes: ${num_classes}
discriminator:
  _target_: lightning_decgan.gan.DCGANDiscriminator
  channels: ${channels}
  image_size: ${image_size}
  num_classes: ${num_classes}
