"""The GAN trainer: `decgan train`, its run folders, and the commands that read them."""
