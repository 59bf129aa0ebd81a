# A DCGAN whose latent steers every layer, against a discriminator of patches; for loss=hinge and optim=osoap.
defaults:
  - dcgan

generator:
  resize: true
  modulate: true
discriminator:
  _target_: lightning_decgan.gan.PatchDiscriminator
