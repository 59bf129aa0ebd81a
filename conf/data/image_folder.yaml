# @package _global_
# A folder of images, or a zip or tar of one. Folders in it are classes.
image_size: 64
channels: 3

data:
  _target_: lightning_decgan.data.ImageFolderDataModule
  root: ???
  batch_size: ${batch_size}
  image_size: ${image_size}
  channels: ${channels}
  partition: ${partition}
  alpha: ${alpha}
